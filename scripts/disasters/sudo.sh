#!/bin/sh
# A stand-in for `sudo -u USER COMMAND`, so that the test bed does not install sudo on the machine.
user=$2
shift 2
cd / && exec runuser -u "$user" -- "$@"
