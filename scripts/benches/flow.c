/* Measures throughput and latency for scripts/benches/network.py.

   flow serve PORT                     serves until killed
   flow send ADDRESS PORT MS           prints bytes per second over one connection
   flow ping ADDRESS PORT COUNT        prints the median round trip of 64 bytes, in ns */
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

enum { BYTES = 1 << 18, SMALL = 64 };

static char buffer[BYTES];

static long long now_ns(void) {
  struct timespec now;
  clock_gettime(CLOCK_MONOTONIC, &now);
  return now.tv_sec * 1000000000LL + now.tv_nsec;
}

static int smaller(const void *one, const void *other) {
  long long a = *(const long long *)one, b = *(const long long *)other;
  return (a > b) - (a < b);
}

/* The first byte selects the mode: 's' discards all input, 'p' echoes it. */
static void serve(int one) {
  char kind;
  if (read(one, &kind, 1) != 1) exit(0);
  for (;;) {
    ssize_t got = read(one, buffer, kind == 'p' ? SMALL : BYTES);
    if (got <= 0) exit(0);
    if (kind == 'p' && write(one, buffer, got) != got) exit(0);
  }
}

int main(int argc, char **argv) {
  if (argc < 3) return 2;
  int on = 1, one = socket(AF_INET, SOCK_STREAM, 0);
  struct sockaddr_in where = { .sin_family = AF_INET };
  if (!strcmp(argv[1], "serve")) {
    where.sin_port = htons(atoi(argv[2]));
    signal(SIGCHLD, SIG_IGN);
    setsockopt(one, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    if (bind(one, (struct sockaddr *)&where, sizeof where) || listen(one, 10)) return 1;
    for (;;) {
      int made = accept(one, 0, 0);
      setsockopt(made, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
      if (made >= 0 && !fork()) serve(made);
      close(made);
    }
  }
  if (argc != 5) return 2;
  int is_ping = !strcmp(argv[1], "ping"), wanted = atoi(argv[4]);
  where.sin_port = htons(atoi(argv[3]));
  if (!inet_aton(argv[2], &where.sin_addr)) return 2;
  if (connect(one, (struct sockaddr *)&where, sizeof where)) { perror("flow"); return 1; }
  setsockopt(one, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
  if (write(one, is_ping ? "p" : "s", 1) != 1) return 1;
  if (is_ping) {
    long long *took = calloc(wanted, sizeof *took);
    for (int turn = 0; turn < wanted; turn++) {
      long long began = now_ns();
      if (write(one, buffer, SMALL) != SMALL || read(one, buffer, SMALL) != SMALL) return 1;
      took[turn] = now_ns() - began;
    }
    qsort(took, wanted, sizeof *took, smaller);
    printf("%lld\n", took[wanted / 2]);
    return 0;
  }
  long long began = now_ns(), sent = 0, until = began + wanted * 1000000LL;
  while (now_ns() < until) {
    ssize_t gone = write(one, buffer, BYTES);
    if (gone < 0) return 1;
    sent += gone;
  }
  printf("%lld\n", (long long)(sent * 1e9 / (now_ns() - began)));
  return 0;
}
