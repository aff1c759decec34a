// The gRPC services and error details. `make proto` generates api.json, which a bundler can include.
'use strict';

const grpc = require('@grpc/grpc-js');
const loader = require('@grpc/proto-loader');
const { toMillis } = require('./clock.js');

/** @import { ProtoGrpcType } from '#proto/../../worker' */

const OPTIONS = { longs: String, enums: String, defaults: true, oneofs: true };

/** @type {any} */
const definition = loader.fromJSON(/** @type {any} */ (require('./api.json')), OPTIONS);
/** @type {unknown} */
const packages = grpc.loadPackageDefinition(definition);
const { LogService, WorkerService } = /** @type {ProtoGrpcType} */ (packages).tocsin.v1;

/**
 * Returns the delay that an error asks for in its `RetryInfo`, or null if it has no readable one.
 * @param {grpc.Metadata | undefined} metadata
 */
function retryDelayMs(metadata) {
  const [encoded] = metadata?.get('grpc-status-details-bin') ?? [];
  if (!encoded) return null;
  try {
    for (const { type_url: url, value } of definition['google.rpc.Status'].deserialize(encoded).details) {
      if (!url.endsWith('/google.rpc.RetryInfo')) continue;
      return toMillis(definition['google.rpc.RetryInfo'].deserialize(value).retry_delay);
    }
  } catch {
    // A proxy may have sent other details.
  }
  return null;
}

module.exports = { LogService, WorkerService, retryDelayMs };
