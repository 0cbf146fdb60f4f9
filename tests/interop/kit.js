'use strict';
// Shared by the programs, which run as `node PROGRAM.js URL ADDRESS [--option value ...]` and print one JSON line per
// event. On the first error they print {error, description} and exit with status 1.

const { createHash } = require('crypto');
const { parseArgs } = require('util');
const rhea = require('rhea');

const LOGIN = {
    reconnect: { type: 'boolean' }, // let rhea reconnect and reattach its links
    idle: { type: 'string' }, // idle timeout in milliseconds
    anonymous: { type: 'boolean' }, // SASL ANONYMOUS; without it and without a user in the URL there is no SASL layer
};

function report(event) {
    process.stdout.write(JSON.stringify(event) + '\n');
}

function fail(error) {
    const { condition, description, message } = error || {};
    report({ error: condition || 'unknown', description: description || message || '' }); // pipe writes are synchronous
    process.exit(1);
}

// Parse the command line. An option whose default is false is a flag; all others are strings.
function read(defaults) {
    const options = { ...LOGIN };
    for (const [name, value] of Object.entries(defaults)) {
        options[name] = value === false ? { type: 'boolean' } : { type: 'string', default: value };
    }
    const { values, positionals } = parseArgs({ options, allowPositionals: true });
    return { ...values, url: new URL(positionals[0]), address: positionals[1] };
}

// Use a new container, so that its handlers receive only this connection's events.
function connect({ url, reconnect, idle, anonymous, window }) {
    const container = rhea.create_container();
    container.on('error', fail);
    container.on('protocol_error', fail);
    container.on('session_error', ({ session }) => fail(session.error));
    container.on('connection_error', ({ error }) => fail(error));
    container.on('connection_close', () => {});
    container.on('disconnected', ({ error, reconnecting }) => {
        if (reconnecting) report({ disconnected: true });
        else fail(error || { condition: 'disconnected' });
    });
    const login = { host: url.hostname, port: Number(url.port), reconnect: Boolean(reconnect), tcp_no_delay: true };
    if (window) login.session_buffer_size = Number(window);
    if (idle) login.idle_time_out = Number(idle);
    if (anonymous) login.username = 'anonymous';
    if (url.username) login.username = decodeURIComponent(url.username);
    if (url.password) login.password = decodeURIComponent(url.password);
    return container.connect(login);
}

function sha256(data) {
    return createHash('sha256').update(data).digest('hex');
}

module.exports = { rhea, read, connect, report, fail, sha256 };
