// Runs the command of the tocsin-worker package from a checkout, by default with handlers.mjs.
'use strict';

const path = require('node:path');
const { main } = require('./tocsin-worker/src/command.js');

const handlers = path.join(__dirname, 'handlers.mjs');

main(['--handlers', handlers, ...process.argv.slice(2)]);
