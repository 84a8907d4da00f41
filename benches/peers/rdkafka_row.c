// A load of `rows` through librdkafka. It pauses like `quipu bench produce --warm-up --pause`.
//
//   rdkafka_row TOPIC PARTITIONS SIZE KEYS WINDOW RATE GROUPS SECONDS SETTING=VALUE...
//
// Without a rate, each acknowledgement releases the next record of a window. That is the work of as
// many tasks that await their sends, without the cost of a thread for each.
#define _GNU_SOURCE
#include <librdkafka/rdkafka.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

enum { FIRST_SETTING = 9, POOL_BYTES = 4 << 20, TIMEOUT_MS = 60000 };

static const char *topic;
static char **settings;
static long partitions, size, has_keys, paced_records, acknowledged;
static pthread_barrier_t warm, finished;
static char pool[POOL_BYTES];

static void die(const char *what, const char *why) {
  fprintf(stderr, "%s: %s\n", what, why);
  _Exit(1);
}

static void check(const char *what, rd_kafka_resp_err_t error) {
  if (error) die(what, rd_kafka_err2str(error));
}

static double now(void) {
  struct timespec time;
  clock_gettime(CLOCK_MONOTONIC, &time);
  return (double)time.tv_sec + (double)time.tv_nsec / 1e9;
}

static void set(rd_kafka_conf_t *config, const char *name, const char *value) {
  char error[512];
  if (rd_kafka_conf_set(config, name, value, error, sizeof error)) die(name, error);
}

static rd_kafka_t *open_client(rd_kafka_type_t type, rd_kafka_conf_t *config) {
  char error[512];
  // Consumers would warn of each setting for producers.
  set(config, "log_level", "3");
  set(config, "socket.nagle.disable", "true");
  for (char **setting = settings; *setting; setting++) {
    char *name = strdup(*setting), *value = strchr(name, '=');
    if (!value) die(name, "a setting needs a value");
    *value = 0;
    set(config, name, value + 1);
    free(name);
  }
  rd_kafka_t *client = rd_kafka_new(type, config, error, sizeof error);
  if (!client) die("cannot create a client", error);
  return client;
}

static void count(rd_kafka_t *producer, const rd_kafka_message_t *record, void *nothing) {
  (void)producer, (void)nothing;
  check("a record has failed", record->err);
  acknowledged++;
}

// Returns the time at the start of the next value.
static double receive(rd_kafka_t *consumer) {
  rd_kafka_message_t *record = rd_kafka_consumer_poll(consumer, TIMEOUT_MS);
  if (!record) die("a group has failed", "no record has arrived in time");
  check("a group has failed", record->err);
  double sent_at;
  memcpy(&sent_at, record->payload, sizeof sent_at);
  rd_kafka_message_destroy(record);
  return sent_at;
}

// Is the only member of a group, and stores the milliseconds that each record has taken.
static void *read_along(void *times) {
  char group[256];
  snprintf(group, sizeof group, "%s-%p", topic, times);
  rd_kafka_conf_t *config = rd_kafka_conf_new();
  set(config, "group.id", group);
  set(config, "auto.offset.reset", "earliest");
  rd_kafka_t *consumer = open_client(RD_KAFKA_CONSUMER, config);
  rd_kafka_poll_set_consumer(consumer);
  rd_kafka_topic_partition_list_t *topics = rd_kafka_topic_partition_list_new(1);
  rd_kafka_topic_partition_list_add(topics, topic, RD_KAFKA_PARTITION_UA);
  check("cannot subscribe", rd_kafka_subscribe(consumer, topics));
  for (long index = 0; index < partitions; index++) receive(consumer);
  pthread_barrier_wait(&warm);
  for (long index = 0; index < paced_records; index++) {
    double sent_at = receive(consumer);
    ((double *)times)[index] = (now() - sent_at) * 1e3;
  }
  pthread_barrier_wait(&finished);
  return NULL;
}

static void produce(rd_kafka_topic_t *target, int32_t partition, uint64_t key, char *value, int flags) {
  if (rd_kafka_produce(target, partition, flags, value, (size_t)size, has_keys ? &key : NULL,
                       has_keys ? sizeof key : 0, NULL))
    check("cannot produce", rd_kafka_last_error());
}

static void keep_window(rd_kafka_t *producer, rd_kafka_topic_t *target, long window, double end) {
  for (long sent = 0; now() < end; rd_kafka_poll(producer, TIMEOUT_MS))
    for (; sent - acknowledged < window; sent++)
      produce(target, RD_KAFKA_PARTITION_UA, (uint64_t)sent, pool + sent * 7919 % (POOL_BYTES - size), 0);
}

static void pace(rd_kafka_t *producer, rd_kafka_topic_t *target, double rate, double start) {
  for (long sent = 0; sent < paced_records; sent++) {
    double due = start + (double)sent / rate;
    if (now() < due) {
      struct timespec until = {(time_t)due, (long)((due - (double)(time_t)due) * 1e9)};
      clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &until, NULL);
      // The broker is not to blame if this thread wakes late.
      due = now();
    }
    memcpy(pool, &due, sizeof due);
    produce(target, RD_KAFKA_PARTITION_UA, (uint64_t)sent, pool, RD_KAFKA_MSG_F_COPY);
    rd_kafka_poll(producer, 0);
  }
}

static void await_line(void) {
  char line[16];
  fflush(stdout);
  if (!fgets(line, sizeof line, stdin)) _Exit(0);
}

static int ascending(const void *left, const void *right) {
  double first = *(const double *)left, second = *(const double *)right;
  return (first > second) - (first < second);
}

int main(int words, char **arguments) {
  if (words < FIRST_SETTING)
    die("usage", "rdkafka_row TOPIC PARTITIONS SIZE KEYS WINDOW RATE GROUPS SECONDS SETTING=VALUE...");
  topic = arguments[1], settings = &arguments[FIRST_SETTING];
  partitions = atol(arguments[2]), size = atol(arguments[3]), has_keys = atol(arguments[4]);
  long window = atol(arguments[5]), groups = atol(arguments[7]);
  double rate = atof(arguments[6]), seconds = atof(arguments[8]);
  paced_records = (long)(rate * seconds);
  for (long index = 0; index < POOL_BYTES; index++) pool[index] = (char)random();

  rd_kafka_conf_t *config = rd_kafka_conf_new();
  set(config, "enable.idempotence", "true");
  rd_kafka_conf_set_dr_msg_cb(config, count);
  rd_kafka_t *producer = open_client(RD_KAFKA_PRODUCER, config);
  rd_kafka_topic_t *target = rd_kafka_topic_new(producer, topic, NULL);
  // The first records must not wait for the client's periodic search for leaders.
  const struct rd_kafka_metadata *metadata;
  check("cannot describe the topic", rd_kafka_metadata(producer, 0, target, &metadata, TIMEOUT_MS));
  for (int32_t partition = 0; partition < partitions; partition++) produce(target, partition, 0, pool, 0);
  check("cannot warm up", rd_kafka_flush(producer, TIMEOUT_MS));
  acknowledged = 0;

  long samples = groups * paced_records;
  double *times = calloc((size_t)samples + 1, sizeof *times);
  pthread_barrier_init(&warm, NULL, (unsigned)groups + 1);
  pthread_barrier_init(&finished, NULL, (unsigned)groups + 1);
  for (long group = 0; group < groups; group++) {
    pthread_t thread;
    int error = pthread_create(&thread, NULL, read_along, times + group * paced_records);
    if (error) die("cannot start a group", strerror(error));
  }
  pthread_barrier_wait(&warm);
  puts("ready");
  await_line();

  double start = now();
  if (rate > 0) pace(producer, target, rate, start);
  else keep_window(producer, target, window, start + seconds);
  check("cannot flush", rd_kafka_flush(producer, TIMEOUT_MS));
  pthread_barrier_wait(&finished);
  printf("{\"records\": %ld, \"records/s\": %f", acknowledged, (double)acknowledged / (now() - start));
  qsort(times, (size_t)samples, sizeof *times, ascending);
  if (samples) printf(", \"p50 ms\": %f, \"p99 ms\": %f", times[samples / 2], times[samples * 99 / 100]);
  puts("}");
  await_line();
  // Exit handlers would free OpenSSL's state under the threads of the clients.
  _Exit(0);
}
