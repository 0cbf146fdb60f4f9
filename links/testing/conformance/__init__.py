"""The checks of the conformance suite, which `links.testing` exports.

`harness` connects a transport to the suite, and `runner` defines and runs a check. Each other module has the checks of
one topic.
"""
