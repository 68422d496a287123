/* A client that runs in a container, and prints the start, duration and success of each attempt.
 *
 *   probe http    look up `web` and fetch a page, 50 times a second; an attempt fails after 2 s
 *   probe dns     look up `front`, 50 times a second; an attempt fails after 10 s
 *   probe flood   look up `front` without a pause
 *   probe once    look up `front` and fetch a page, once
 *
 * It ends when its standard input is closed. Times are seconds of the monotonic clock.
 */
#include <netdb.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

static double start;

static double now(void) {
  struct timespec t;
  clock_gettime(CLOCK_MONOTONIC, &t);
  return t.tv_sec + t.tv_nsec / 1e9;
}

static void report(int ok) { dprintf(1, "%f %f %d\n", start, now() - start, ok); }

static void time_out(int number) {
  report(0);
  _exit(0);
}

static int look_up(const char *name, struct addrinfo **all) {
  struct addrinfo hints = {.ai_socktype = SOCK_STREAM};
  return !getaddrinfo(name, "80", &hints, all);
}

static int resolve(const char *name) {
  struct addrinfo *all;
  if (!look_up(name, &all)) return 0;
  freeaddrinfo(all);
  return 1;
}

/* Fetch a page from a random address of the name. The process ends next, which frees everything. */
static int fetch(const char *name) {
  const char *request = "GET / HTTP/1.0\r\n\r\n";
  struct addrinfo *all, *one = NULL;
  char page[500];
  if (!look_up(name, &all)) return 0;
  srand(getpid());
  for (int n = 1; all; all = all->ai_next)
    if (rand() % n++ == 0) one = all;
  int s = socket(AF_INET, SOCK_STREAM, 0);
  return !connect(s, one->ai_addr, one->ai_addrlen) &&
         send(s, request, strlen(request), MSG_NOSIGNAL) > 0 && read(s, page, sizeof page) > 0;
}

int main(int argc, char **argv) {
  if (argc != 2) return 2;
  struct pollfd input = {0, POLLIN};
  int flood = !strcmp(argv[1], "flood"), http = !strcmp(argv[1], "http");
  signal(SIGCHLD, SIG_IGN);
  signal(SIGALRM, time_out);
  if (!strcmp(argv[1], "once")) {
    alarm(10);
    start = now();
    report(fetch("front"));
    return 0;
  }
  while (!poll(&input, 1, flood ? 0 : 20)) {
    start = now();
    if (flood) {
      report(resolve("front"));
    } else if (!fork()) { /* a slow attempt must not delay the next one */
      alarm(http ? 2 : 10);
      report(http ? fetch("web") : resolve("front"));
      _exit(0);
    }
  }
  return 0;
}
