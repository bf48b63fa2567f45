#!/bin/bash
# The entry point of the image. Prepares the first start of `up`, and passes its arguments to holdfast.
# docs/containers.md lists the variables and the secret files.
set -eu
secrets=${HOLDFAST_SECRETS_DIR:-/run/secrets}
# Adapts the advice in messages, which then suggests no systemd service.
export HOLDFAST_IN_CONTAINER=1

# Tests the Boolean variable with the name $1. An invalid value ends the script.
is_true() {
  case ${!1:-false} in
    true | 1) return 0 ;;
    false | 0) return 1 ;;
    *) echo "Cannot start: $1 must be true or false" >&2 && exit 2 ;;
  esac
}

# Writes holdfast.yaml and the keys. The configuration refers to the secret files, so they can be replaced later.
initialize() {
  local options=() name
  if [ -e "$secrets/connection" ]; then
    options+=(--connection "\${file:$secrets/connection}")
  elif [ -n "${HOLDFAST_CONNECTION:-}" ]; then
    options+=(--connection '${env:HOLDFAST_CONNECTION}')
  else
    echo "Cannot start: there is no holdfast.yaml yet, and no server to back up" >&2
    echo "  next: set HOLDFAST_CONNECTION to postgres://user:password@host/, or put that into $secrets/connection" >&2
    exit 2
  fi

  if [ -n "${HOLDFAST_REPOSITORY:-}" ]; then
    options+=(--repository "$HOLDFAST_REPOSITORY")
    for name in accessKeyId secretAccessKey accountKey sasToken; do
      [ ! -e "$secrets/$name" ] || options+=(--setting "$name='\${file:$secrets/$name}'")
    done
    for name in keyFile caFile; do
      [ ! -e "$secrets/$name" ] || options+=(--setting "$name=$secrets/$name")
    done
  fi

  if is_true HOLDFAST_CONTINUOUS; then options+=(--continuous); fi
  if is_true HOLDFAST_FREQUENT; then options+=(--frequent); else options+=(--no-frequent); fi

  # The keys of an interrupted first start would make init refuse. Any other keys must make it refuse.
  if [ -e .initializing ] && [ -e keys ]; then mv keys "keys.unused-$(date +%s)"; fi
  [ -e keys ] || touch .initializing
  holdfast init "${options[@]}"
}

# A published port is not a loopback address inside the container, so Holdfast requires TLS and at least one token.
protect_page() {
  [ -e tokens.json ] || holdfast token create --name unused --role viewer >/dev/null 2>&1 || true
  openssl x509 -in self-signed.crt -noout -checkend 31536000 >/dev/null 2>&1 ||
    openssl req -x509 -quiet -noenc -newkey ec -pkeyopt ec_paramgen_curve:P-256 -days 825 -subj /CN=localhost \
      -addext subjectAltName=DNS:localhost,IP:127.0.0.1 -keyout self-signed.key -out self-signed.crt 2>/dev/null
}

mkdir -p "${TMPDIR:-/tmp}"
if [ "${1:-}" = up ] && [[ "$*" != *--config* && "$*" != *--help* ]]; then
  [ -e "${HOLDFAST_CONFIG:-holdfast.yaml}" ] || initialize
  rm -f .initializing
fi
if [[ "${1:-}" =~ ^(up|serve)$ && "$*" == *--host* && "$*" != *--tls-cert* ]]; then
  protect_page
  set -- "$@" --tls-cert self-signed.crt --tls-key self-signed.key
fi
exec holdfast "$@"
