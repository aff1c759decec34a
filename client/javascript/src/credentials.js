// Follows a credential file. Errors never quote it, because any part of it may be a token.
'use strict';

const { X509Certificate } = require('node:crypto');
const fs = require('node:fs');
const path = require('node:path');
const { addToken } = require('./masking.js');

/** @typedef {ReturnType<typeof parse>} Credentials */

const NODE_NAME = 'node.tocsin.invalid'; // in every node's certificate
const FILE_BYTES_MAX = 1024 * 1024;
const PATH_LENGTH_SHOWN_MAX = 400; // a credential is longer in any encoding

class CredentialFile {
  #path;
  #warn;
  #current;
  #isPipe;
  #problem = '';

  /**
   * @param {string} file
   * @param {(message: string) => void} warn
   */
  constructor(file, warn) {
    if (typeof file !== 'string' || looksLikeContent(file)) {
      throw new TypeError('expected the path of a credential file, not its content');
    }
    this.#path = path.resolve(file);
    this.#warn = warn;
    this.#current = this.#load();
    this.#isPipe = !fs.statSync(file).isFile();
  }

  /** Reads the file again. If it is missing or half written, returns its last valid content. */
  read() {
    if (this.#isPipe) return this.#current;
    try {
      this.#current = this.#load(this.#current.clusterId);
      this.#problem = '';
    } catch (error) {
      const { message } = /** @type {Error} */ (error);
      if (message !== this.#problem) this.#warn(`${message}; still using the previous credentials`);
      this.#problem = message;
    }
    return this.#current;
  }

  /** @param {string} [clusterId] */
  #load(clusterId) {
    try {
      if (fs.statSync(this.#path).size > FILE_BYTES_MAX) throw new Error(`is larger than ${FILE_BYTES_MAX} bytes`);
      const found = parse(fs.readFileSync(this.#path, 'utf8'));
      if (clusterId && found.clusterId !== clusterId) throw new Error('it now belongs to another cluster');
      addToken(found.token);
      return found;
    } catch (error) {
      const problem = error instanceof SyntaxError ? 'invalid JSON' : /** @type {Error} */ (error).message;
      throw new Error(`credential file ${this.#path}: ${problem}`);
    }
  }
}

/** @param {string} file */
function looksLikeContent(file) {
  if (fs.existsSync(file)) return false;
  return file.length > PATH_LENGTH_SHOWN_MAX || /tocsin_[\w-]{43}|"token"/.test(file);
}

/** @param {string} text */
function parse(text) {
  const file = JSON.parse(text.trim()) ?? {}; // Trimming also removes a byte order mark.
  if (!isWord(file.token)) throw new Error('token: expected 1 to 512 ASCII characters without spaces');
  if (!isCertificate(file.ca)) throw new Error('ca: expected one or more certificates in PEM');
  const endpoints = file.endpoints instanceof Object ? Object.values(file.endpoints) : [];
  if (!endpoints.length || !endpoints.every(isWord)) throw new Error('endpoints: expected host:port addresses');
  const serverName = file.server_name || NODE_NAME;
  if (!isWord(serverName)) throw new Error('server_name: expected a host name');
  return { clusterId: String(file.cluster_id), token: String(file.token), ca: String(file.ca), endpoints, serverName };
}

/**
 * @param {unknown} value
 * @returns {value is string}
 */
function isWord(value) {
  return typeof value === 'string' && /^[!-~]{1,512}$/.test(value);
}

/** @param {string} pem */
function isCertificate(pem) {
  try {
    new X509Certificate(pem);
    return true;
  } catch {
    return false;
  }
}

exports.CredentialFile = CredentialFile;
exports.NODE_NAME = NODE_NAME;
