// With LD_PRELOAD, a thread sometimes pauses before it reads the clock, as on a busy machine. The
// simulator cannot do that, because its time passes only while all tasks wait.
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

// A pause is longer than the shortest idle time of a replica.
enum { READINGS_PER_PAUSE = 60, PAUSE_MICROSECONDS = 21000 };

int clock_gettime(clockid_t clock, struct timespec *time) {
  static __thread unsigned seed = 1;
  if (clock == CLOCK_MONOTONIC && rand_r(&seed) % READINGS_PER_PAUSE == 0) {
    usleep(PAUSE_MICROSECONDS);
  }
  return (int)syscall(SYS_clock_gettime, clock, time);
}
