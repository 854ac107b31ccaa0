#!/bin/bash
# Stands in for systemctl on the servers of guide.sh. It runs the commands of the installed units as
# their user. A running node holds the lock of its unit.
set -eu

setting() { sed -n "s/^$1=//p" "/usr/lib/systemd/system/$unit"; }
is_active() { ! flock --nonblock "/run/$unit.lock" true; }
signal() { kill "-$1" "$(cat "/run/$unit.pid")"; }

run() {
  set -a
  for file in $(setting EnvironmentFile); do source "$file"; done
  exec setpriv --reuid "$(setting User)" --regid "$(setting User)" --clear-groups $(setting ExecStart)
}

start() {
  if [[ $unit = *.timer ]] || is_active; then return; fi
  for dir in $(setting StateDirectory); do install -d -m 700 -o "$(setting User)" "/var/lib/$dir"; done
  for dir in $(setting LogsDirectory); do install -d -m 700 -o "$(setting User)" "/var/log/$dir"; done
  if [ "$(setting Type)" = oneshot ]; then (run); return; fi

  (flock 9 && run) 9>"/run/$unit.lock" </dev/null &>>"/var/log/$unit.log" &
  echo $! >"/run/$unit.pid"
  until ss -Hltn | grep -q .; do kill -0 $! && sleep 0.1 || exit 1; done
}

stop() { if is_active; then signal TERM && flock "/run/$unit.lock" true; fi; }

words=()
for word; do [[ $word = --* ]] || words+=("$word"); done
for unit in "${words[@]:1}"; do
  [[ $unit = *.* ]] || unit+=.service
  case ${words[0]} in
  enable) touch "/run/$unit.enabled" && start ;;
  disable) rm "/run/$unit.enabled" && stop ;;
  start | stop) "${words[0]}" ;;
  restart) stop && start ;;
  reload) signal HUP ;;
  is-active) is_active ;;
  is-enabled) test -e "/run/$unit.enabled" ;;
  *) echo "unknown command: $*" >&2 && exit 2 ;;
  esac
done
