#!/usr/bin/env bash
# Writes the JavaScript worker's npm package into a folder. It is a tar file, so this needs no Node.js.
# Usage, from the root of the checkout: scripts/pack_javascript.sh FOLDER
set -euo pipefail

source=client/javascript
version=$(sed -n 's/^  "version": "\(.*\)",$/\1/p' "$source/package.json")
staging=$(mktemp -d)
trap 'rm -rf "$staging"' EXIT

mkdir -p "$1" "$staging/package"
cp -R "$source/package.json" "$source/src" LICENSE "$staging/package"
tar -czf "$1/tocsin-worker-$version.tgz" -C "$staging" package
