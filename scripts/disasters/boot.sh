#!/bin/bash
# The first process of a test host. It gives the host a root file system of its own, whose changes are kept in memory. When its
# standard input closes, it exits, and the kernel then kills every process of the host.
# Usage: boot.sh NAME EMPTY_FOLDER [SOURCE:TARGET …], where each pair is a file or folder of the machine to show in the host.
set -eu
name=$1 base=$2
shift 2
mount -t tmpfs tmpfs "$base"
root=$base/root
mkdir "$base/upper" "$base/work" "$root"
mount -t overlay overlay -o "lowerdir=/,upperdir=$base/upper,workdir=$base/work" "$root"
mount --rbind /dev "$root/dev"
mount -t proc proc "$root/proc"
mount -t sysfs sysfs "$root/sys"
for folder in /tmp /var/tmp /dev/shm; do mount -t tmpfs -o mode=1777 tmpfs "$root$folder"; done
for folder in /run /root /usr/local/bin /etc/postgresql /etc/holdfast /etc/pgbackrest /etc/patroni /var/lib/postgresql; do
  mkdir -p "$root$folder"
  mount -t tmpfs -o mode=755 tmpfs "$root$folder"
done
for pair; do
  source=${pair%%:*} target=$root${pair#*:}
  if [ -d "$source" ]; then mkdir -p "$target"; else install -D /dev/null "$target"; fi
  mount --bind "$source" "$target"
done
cd "$root"
pivot_root . .
umount -l .
cd /
echo "$name" >/proc/sys/kernel/hostname
install -d -o postgres -g postgres /run/postgresql /var/lib/postgresql /var/log/pgbackrest
echo ready
# bash reaps orphaned processes while it waits.
read -r _ || true
