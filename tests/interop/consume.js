'use strict';
// Receives messages, settles them as scripted and reports each one.
//
//     node consume.js URL ADDRESS [--count 1] [--credit 10] [--answers accept,...] [--links 1] [--end close]
//         [--drain] [--topic] [--second] [--settled] [--window FRAMES]
//
// --count: messages per link. With 0, it runs until the broker detaches the link.
// --links: how many links to attach in sequence, all with the same name.
// --answers: the outcome of each message; the last one repeats. One of accept, reject, release, modify, nothing,
//     fail (modified with delivery-failed), later (fail, due in 3 s) and undeliverable (fail with undeliverable-here).
// --end: how each link ends: close, detach, session or connection (closes that without detaching first),
//     or never (the test must kill the process).
// --drain: drain the link, and finish when the broker confirms it.
// --second: settle only after the sender has (rcv-settle-mode second).
// --settled: ask for pre-settled messages.
// --window: how many unsettled messages the session accepts before the sender must wait.

const { rhea, read, connect, report, fail, sha256 } = require('./kit.js');

const options = read({
    count: '1', credit: '10', answers: 'accept', links: '1', end: 'close',
    drain: false, topic: false, second: false, settled: false, window: '',
});
const [count, credit] = [Number(options.count), Number(options.credit)];
const script = options.answers.split(',');
const waiting = []; // deliveries not yet settled
let linksLeft = Number(options.links);
let seen = 0;
let answered = 0;
let drained; // the receiver, once it is drained

const ANSWERS = {
    accept: (delivery) => delivery.accept(),
    reject: (delivery) => delivery.reject({ condition: 'test:bad', description: 'no good' }),
    release: (delivery) => delivery.release(),
    modify: (delivery) => delivery.modified({}),
    fail: (delivery) => delivery.modified({ delivery_failed: true, message_annotations: { 'x-opt-seen': 'yes' } }),
    later: (delivery) => delivery.modified({
        delivery_failed: true,
        message_annotations: { 'x-opt-delivery-time': rhea.types.wrap_timestamp(Date.now() + 3000) },
    }),
    undeliverable: (delivery) => delivery.modified({ delivery_failed: true, undeliverable_here: true }),
    nothing: () => {},
};

function describe(message, answer) {
    const body = message.body && message.body.content !== undefined ? message.body.content : message.body;
    return {
        n: message.application_properties && message.application_properties.n,
        answer,
        size: body.length,
        hash: sha256(body),
        delivery_count: message.delivery_count,
        first_acquirer: message.first_acquirer,
        durable: message.durable,
        priority: message.priority,
        ttl: message.ttl,
        message_id: message.message_id,
        correlation_id: message.correlation_id,
        subject: message.subject,
        content_type: message.content_type,
        message_annotations: message.message_annotations,
        application_properties: message.application_properties,
    };
}

const connection = connect(options);
connection.on('session_close', () => connection.close());

function attach() {
    const receiver = connection.open_receiver({
        name: 'interop',
        source: { address: options.address, capabilities: options.topic ? ['topic'] : undefined },
        rcv_settle_mode: options.second ? 1 : 0,
        snd_settle_mode: options.settled ? 1 : 0,
        autoaccept: false,
        credit_window: 0,
    });
    let ungranted; // credit not yet granted on this link
    let received = 0;
    function grant(limit) {
        const amount = Math.min(limit, ungranted);
        ungranted -= amount;
        receiver.add_credit(amount);
    }
    receiver.on('receiver_open', () => {
        if (!receiver.source?.address) return; // refused: the reason follows
        report({ attached: true });
        ungranted = (count || Infinity) - received; // after rhea reconnects, the earlier credit is unknown
        if (options.drain) {
            receiver.add_credit(credit);
            receiver.drain_credit();
        } else {
            grant(credit);
        }
    });
    receiver.on('message', ({ message, delivery }) => {
        const answer = script[Math.min(seen++, script.length - 1)];
        report(describe(message, answer));
        waiting.push({ receiver, delivery, answer, grant, last: ++received === count && !options.drain });
        if (waiting.length === 1) setImmediate(answerNext);
    });
    receiver.on('settled', ({ delivery }) => {
        report({ settled: delivery.id });
        if (delivery.last) end(receiver);
    });
    receiver.on('receiver_drained', () => {
        report({ drained: true });
        drained = receiver;
        if (!waiting.length) end(receiver);
    });
    receiver.on('receiver_error', () => {
        if (count > 0) fail(receiver.error);
        report({ detached: receiver.error.condition });
        connection.close();
    });
    receiver.on('receiver_close', () => {
        if (!receiver.error) setImmediate(next); // rhea forgets the link two ticks later
    });
}

// Settle one delivery per event loop iteration: rhea sends a single outcome for adjacent deliveries settled in one tick.
function answerNext() {
    const { receiver, delivery, answer, grant, last } = waiting.shift();
    delivery.last = last;
    ANSWERS[answer](delivery);
    answered++;
    if (!options.drain && answer !== 'nothing') grant(1);
    if ((last && !options.second) || (drained && !waiting.length)) end(receiver);
    if (waiting.length) setImmediate(answerNext);
}

function end(receiver) {
    report({ answered });
    if (options.end === 'close') receiver.close();
    else if (options.end === 'detach') receiver.detach();
    else if (options.end === 'session') receiver.session.close();
    else if (options.end === 'connection') connection.close();
}

function next() {
    drained = undefined;
    if (--linksLeft > 0) attach();
    else connection.close();
}

attach();
