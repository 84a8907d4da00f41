// deploy/build-static links this file into both programs.
//
// A static glibc still loads the name service modules that /etc/nsswitch.conf lists, such as
// `myhostname` or `mdns4`. They belong to the machine's own glibc, and can crash a program that
// contains another version. `files` and `dns` are built in since glibc 2.34, so use only those.
#include <nss.h>

#if !__GLIBC_PREREQ(2, 34)
#error "the static programs need glibc 2.34 or later to resolve host names"
#endif

__attribute__((constructor)) static void use_built_in_name_services(void) {
  __nss_configure_lookup("hosts", "files dns");
}
