#!/bin/sh
# The child in the tests of the `supervisor` example. It records its events in the file `log`.
name=$1
# Otherwise the shell reports each `sleep` that a signal ends.
exec 2>/dev/null

if [ -s pid ] && kill -0 "$(cat pid)"; then
    echo "$name overlaps" >>log
fi
echo $$ >pid
echo "$ZK_FENCING_TOKEN" >>tokens

asked=
trap 'asked=yes; echo "$name asked" >>log' TERM
echo "$name started" >>log
until [ -n "$asked" ] && [ -e may-exit ]; do
    # A test that has failed removes its directory.
    [ -e log ] || exit
    sleep 0.02
done
echo "$name exited" >>log
