# shellcheck shell=bash
# Functions that install the programs which the test scripts need. A program that cannot be
# installed ends the script with an error, so that no suite passes without having run.

tools_cache=${QUIPU_TOOLS_CACHE:-$HOME/.cache/quipu-tools}

die() {
  echo "error: $*" >&2
  exit 1
}

have() { command -v "$1" >/dev/null; }

# apt_install PACKAGE...: installs Debian packages, through sudo unless the user is root.
apt_install() {
  local apt=(env DEBIAN_FRONTEND=noninteractive apt-get -qq -y -o DPkg::Lock::Timeout=300)
  have apt-get || die "this system has no apt-get: install its equivalent of $*"
  [ "$(id -u)" -eq 0 ] || apt=(sudo "${apt[@]}")
  echo "installing $*"
  { "${apt[@]}" update && "${apt[@]}" --no-install-recommends install "$@"; } >/dev/null ||
    die "the installation failed: run apt-get install $* as root"
}

# need COMMAND PACKAGE...: installs the Debian packages if the command is missing.
need() { have "$1" || apt_install "${@:2}"; }

# need_gems: installs Ruby with the gems of deploy/rails.
need_gems() { ruby -r active_job -r bunny -e '' 2>/dev/null || apt_install ruby-activejob ruby-bunny; }

need_laravel() {
  [ -d /usr/share/php/Illuminate/Queue ] && php -m | grep -qx redis && return
  apt_install php-cli php-redis php-illuminate-{container,events,queue,redis}
}

# conda_environment PACKAGE=VERSION...: installs packages of conda-forge into a directory of the
# cache, and prints its path.
conda_environment() {
  local prefix=$tools_cache/${1/=/-}
  if [ ! -e "$prefix/complete" ]; then
    have micromamba || die "$* comes from conda-forge, which needs micromamba on the PATH:" \
      "see https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html"
    echo "installing $*" >&2
    rm -rf "$prefix"
    micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge "$@" >&2 ||
      die "micromamba could not install $*"
    touch "$prefix/complete"
  fi
  echo "$prefix"
}

# need_conda COMMAND PACKAGE=VERSION: puts the command of a conda-forge package on the PATH. Without
# micromamba, an installed command of any version is accepted.
need_conda() {
  local prefix
  if have "$1" && ! have micromamba; then return; fi
  prefix=$(conda_environment "$2") || exit
  # The environment can contain other programs, such as Python, which must stay off the PATH.
  mkdir -p "$prefix/exposed"
  ln -sf "$prefix/bin/$1" "$prefix/exposed/$1"
  PATH=$prefix/exposed:$PATH
}

# The commit of the last release.
export RELEASE=4bc64fd5

need_commit() {
  git cat-file -e "$1^{commit}" || die "this clone lacks the commit $1: run git fetch --unshallow"
}

# build_release COMMIT PROGRAM...: builds the programs into the cache, unless it has them.
build_release() (
  directory=$tools_cache/release-$1
  [ ! -e "$directory/complete" ] || exit 0
  need_commit "$1"
  checkout=$(mktemp -d)
  trap 'rm -rf "$checkout"' EXIT
  git archive "$1" | tar -x -C "$checkout"
  cd "$checkout" || exit
  shift
  CARGO_TARGET_DIR=target cargo build --locked "${@/#/--package=}"
  install -D -t "$directory" "${@/#/target/debug/}"
  touch "$directory/complete"
)
