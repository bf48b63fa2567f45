#!/bin/sh
# A stand-in for systemctl and the units postgresql@VERSION-main and patroni, because the test hosts do not boot systemd.
cluster=${2#postgresql@} masked=/etc/postgresql/masked
control() { env -i PATH="$PATH" pg_ctlcluster --skip-systemctl-redirect "$@" </dev/null; }
has_patroni() { pgrep -f 'python3 -m patroni ' >/dev/null; }
case $1-$2 in
  # Like Patroni's own unit, this signals only Patroni, and not its server.
  stop-patroni) pkill -f 'python3 -m patroni '; while has_patroni; do sleep 0.1; done; exit 0 ;;
  start-patroni)
    [ ! -e $masked ] || { echo "Unit $2.service is masked." >&2 && exit 1; }
    cd / && has_patroni || setsid -f env -i PATH="$PATH" setpriv --reuid postgres --regid postgres --init-groups \
      patroni /etc/patroni/config.yml </dev/null >>/var/log/postgresql/patroni.log 2>&1
    exit 0 ;;
esac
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
