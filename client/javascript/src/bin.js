#!/usr/bin/env node
'use strict';

require('./command.js').main(process.argv.slice(2));
