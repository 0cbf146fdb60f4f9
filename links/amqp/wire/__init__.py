"""Encoding and decoding of AMQP 1.0 values, frames and messages, independent of proton, trio and clocks."""
