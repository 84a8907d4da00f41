# shellcheck shell=bash
# Functions for the scripts that follow a page as a user would: tests/readme and tests/tutorial.

# python_environment NAME==VERSION...: installs the packages into a virtual environment of the
# cache, and sets $environment to its path. It needs tests/tools.sh.
python_environment() {
  local name="$*"
  name=${name//==/-}
  environment=${tools_cache:?}/readme-${name// /-}
  [ ! -e "$environment/complete" ] || return 0
  need python3 python3
  python3 -c 'import ensurepip' 2>/dev/null || apt_install python3-venv
  python3 -m venv --clear "$environment"
  "$environment/bin/pip" install --quiet "$@"
  touch "$environment/complete"
}

# Builds the broker and the exporter, unless $QUIPU names a binary.
need_programs() {
  [ -z "${QUIPU:-}" ] || return 0
  cargo build --quiet --release --locked -p quipu -p quipu-export
  export QUIPU=$PWD/target/release/quipu
}

# choose_ports PAGE PORT...: fills $ports with an unused port for each given one, and for each that
# the page names. It needs tests/lib.sh.
choose_ports() {
  local port candidate
  declare -gA ports
  for port in "${@:2}" $(grep -oE '(localhost|127\.0\.0\.1):[0-9]+' "$1" | cut -d: -f2); do
    while [ -z "${ports[$port]:-}" ]; do
      candidate=$(free_port)
      [[ " ${ports[*]} " == *" $candidate "* ]] || ports[$port]=$candidate
    done
  done
}

# with_chosen_ports PAGE: prints the page with the ports of $ports.
with_chosen_ports() {
  local port mapping=
  for port in "${!ports[@]}"; do mapping+="s/:$port\\b/:${ports[$port]}/g;"; done
  sed -E "$mapping" "$1"
}

# install_program CRATE: stands in for `cargo install` of a directory of the repository. It links
# the program from the directory of $binary into $home/bin.
install_program() {
  local program
  case $1 in
    crates/cli) program=quipu ;;
    crates/export) program=quipu-export ;;
    *) echo "this script cannot install $1" >&2; return 1 ;;
  esac
  grep -qx "name = \"$program\"" "${repository:?}/$1/Cargo.toml" &&
    ln -s "$(realpath -e "$(dirname "${binary:?}")/$program")" "${home:?}/bin/$program"
}

stop_jobs() { jobs -p | xargs -r kill -9 2>/dev/null || true; }
