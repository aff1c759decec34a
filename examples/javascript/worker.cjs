// Runs the command of the tocsin-worker package from a checkout, by default with handlers.mjs.
'use strict';

const fs = require('node:fs');
const path = require('node:path');
const { main } = require('./tocsin-worker/src/command.js');

const copied = path.join(__dirname, 'proto');
const protos = fs.existsSync(copied) ? copied : path.join(__dirname, '../../proto');
const handlers = path.join(__dirname, 'handlers.mjs');

main(['--protos', protos, '--handlers', handlers, ...process.argv.slice(2)]);
