export type { Context, Handler, Timestamp } from './tocsin-worker/src/types.js';
