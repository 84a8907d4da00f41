# shellcheck shell=bash disable=SC2154,SC2034 # The parts of tests/install/run share variables.
# Installs the Debian package into a minimal system. That system does not run systemd, so the test
# runs the command of the unit as the user of the unit.

try_deb() {
  local root=$PWD/root command user
  require "a minimal system is created" bootstrap || return 0
  cp "$release_files"/*.deb "$root/quipu.deb"
  require "the package is installed" quietly in_system root dpkg --install /quipu.deb || return 0
  check "it has the unit, configuration, manual and completions" has_shared_files "$root/usr"
  check "it has the licence" cmp "$root/usr/share/doc/quipu/copyright" "$repository/LICENSE"
  require "the certificates are installed" quietly in_system root sh -ec '
    quipu cert init /certs --node localhost,127.0.0.1
    install -D -o quipu -m 600 -t /etc/quipu/certs /certs/nodes/localhost/*' || return 0

  read -ra command < <(unit_setting ExecStart)
  user=$(unit_setting User)
  quipu=(in_system root env QUIPU_CERTS_DIR=/certs/users/admin quipu)
  require "the unit's command starts a broker" serve enter_system "$user" "${command[@]}" || return 0
  exercise /tmp/lake "$root"
  check "the broker stops" stop_broker

  check "an upgrade keeps a changed configuration" upgrade_keeps_configuration
  check "the package is purged" quietly in_system root dpkg --purge quipu
  check "its program and configuration are gone" test ! -e "$root/usr/bin/quipu" -a ! -e "$root/etc/quipu/quipu.toml"
  check "the package is installed again" quietly in_system root dpkg --install /quipu.deb
  require "the broker starts again" serve enter_system "$user" "${command[@]}" || return 0
  check "the records survived the purge" consume
  check "the broker stops" stop_broker
}

bootstrap() {
  debian_program mmdebstrap &&
    quietly mmdebstrap --variant=essential --include=passwd,procps bookworm "$root" &&
    echo "127.0.0.1 localhost" >"$root/etc/hosts"
}

# enter_system USER COMMAND...: replaces this shell with the command, so that it receives signals.
# The mount of /proc ends with the command.
enter_system() {
  exec env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin unshare --mount-proc="$root/proc" \
    chroot --userspec="$1:$1" "$root" "${@:2}"
}

in_system() { (enter_system "$@"); }
unit_setting() { sed -n "s/^$1=//p" "$root/usr/lib/systemd/system/quipu.service"; }

upgrade_keeps_configuration() {
  echo "# changed" >>"$root/etc/quipu/quipu.toml"
  quietly in_system root dpkg --install /quipu.deb && grep -q "^# changed" "$root/etc/quipu/quipu.toml"
}
