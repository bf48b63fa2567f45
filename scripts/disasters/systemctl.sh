#!/bin/sh
# A stand-in for systemctl and Debian's unit postgresql@VERSION-main, because the test hosts do not boot systemd.
cluster=${2#postgresql@} masked=/etc/postgresql/masked
control() { env -i PATH="$PATH" pg_ctlcluster --skip-systemctl-redirect "$@" </dev/null; }
# pg_ctlcluster exits with 2 if the server is already in the requested state.
case $1 in
  mask) touch $masked ;;
  unmask) rm -f $masked ;;
  stop) control -m fast "$cluster" stop || [ $? = 2 ] ;;
  start)
    [ ! -e $masked ] || { echo "Unit $2.service is masked." >&2 && exit 1; }
    control "$cluster" start || [ $? = 2 ] ;;
  restart) "$0" stop "$2" && "$0" start "$2" ;;
  daemon-reload | reset-failed) ;;
  *) echo "This stand-in for systemctl does not know $1." >&2 && exit 1 ;;
esac
