'use strict';
// Measures the CPU time that rhea needs to receive and accept messages.
//
//     node consume_fast.js URL ADDRESS [--count 20000] [--warm-up 0] [--credit 1000] [--read HEADER]
//
// --warm-up: consume this many additional messages before the clock starts, to warm up the JIT compiler.
// --read: read the body, the message id and this header of each message.
//
// Prints {count, wall_seconds, cpu_seconds}. The clock stops when the broker confirms that the connection is closed.

const { read, connect, report } = require('./kit.js');

const options = read({ count: '20000', 'warm-up': '0', credit: '1000', read: '' });
const count = Number(options.count);
let received = -Number(options['warm-up']);
let wall, cpu;

const connection = connect(options);
connection.open_receiver({ source: { address: options.address }, credit_window: Number(options.credit) });
connection.on('message', ({ message }) => { // rhea accepts the message and replenishes the credit
    if (received++ === 0) [wall, cpu] = [process.hrtime.bigint(), process.cpuUsage()];
    if (options.read && !(message.body.content.length && message.message_id && message.application_properties[options.read])) {
        throw new Error('the message lacks a body, an id or the header');
    }
    if (received === count) connection.close();
});
connection.on('connection_close', () => {
    const { user, system } = process.cpuUsage(cpu);
    report({ count, wall_seconds: Number(process.hrtime.bigint() - wall) / 1e9, cpu_seconds: (user + system) / 1e6 });
});
