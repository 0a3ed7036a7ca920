/* Forwards IPv4 packets between network namespaces, with a delay, random loss and a rate limit for each direction of
   each pair. It works below TCP, so slow start, congestion control and retransmission are the kernel's own.

   Usage: emulator TABLE NAMESPACE ADDRESS [NAMESPACE ADDRESS]...

   Each namespace gets the TUN device wan0. TABLE is a file with a `struct link` for each source and target, in the
   order of the arguments. network.py maps the same file, to change the links and to read their counters. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <poll.h>
#include <sched.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

#define MAX_HOSTS 64
#define MAX_PACKET_BYTES 2048
#define IP_HEADER_BYTES 20
#define IP_TARGET_OFFSET 16
#define SECOND_US 1000000LL
/* Like a router, a link with a rate limit buffers packets for this long, and drops those that would wait longer. */
#define BUFFER_US 200000
#define MAX_BYTES_IN_FLIGHT (64 << 20)
/* Without this limit, one busy host would delay the packets that are due on all other links. */
#define READS_PER_TURN 64

struct link {
  int64_t delay_us, loss_ppm, bits_per_second;       /* set by network.py */
  int64_t sent_bytes, delivered_packets, lateness_us; /* counted here */
};

struct packet {
  struct packet *next;
  int64_t due_us;
  int size;
  unsigned char data[];
};

struct queue {
  struct packet *first, *last;
  int64_t bytes, busy_until_us;
};

static int host_count;
static struct in_addr addresses[MAX_HOSTS];
static struct pollfd devices[MAX_HOSTS];
static struct queue queues[MAX_HOSTS * MAX_HOSTS];
static volatile struct link *links;

static void fail(const char *subject) {
  perror(subject);
  exit(1);
}

static int64_t now_us(void) {
  struct timespec now;
  clock_gettime(CLOCK_MONOTONIC, &now);
  return now.tv_sec * SECOND_US + now.tv_nsec / 1000;
}

static int create_device(const char *namespace_path) {
  int namespace = open(namespace_path, O_RDONLY);
  if (namespace < 0 || setns(namespace, CLONE_NEWNET)) fail(namespace_path);
  close(namespace);
  struct ifreq request = {.ifr_name = "wan0", .ifr_flags = IFF_TUN | IFF_NO_PI};
  int device = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
  if (device < 0 || ioctl(device, TUNSETIFF, &request)) fail("/dev/net/tun");
  return device;
}

/* Return the host to which a packet is addressed, or -1 for other packets, such as IPv6 router solicitations. */
static int find_target(const unsigned char *data, int size) {
  if (size < IP_HEADER_BYTES || data[0] >> 4 != 4) return -1;
  for (int host = 0; host < host_count; host++)
    if (!memcmp(data + IP_TARGET_OFFSET, &addresses[host], sizeof addresses[host])) return host;
  return -1;
}

static void enqueue_or_drop(int pair, const unsigned char *data, int size) {
  volatile struct link *link = &links[pair];
  struct queue *queue = &queues[pair];
  int64_t departure_us = now_us(), bits_per_second = link->bits_per_second;
  link->sent_bytes += size;
  if (random() % 1000000 < link->loss_ppm || queue->bytes > MAX_BYTES_IN_FLIGHT) return;
  if (bits_per_second) {
    if (queue->busy_until_us > departure_us + BUFFER_US) return;
    if (queue->busy_until_us > departure_us) departure_us = queue->busy_until_us;
    departure_us += size * 8 * SECOND_US / bits_per_second;
    queue->busy_until_us = departure_us;
  }
  struct packet *packet = malloc(sizeof *packet + size);
  if (!packet) fail("malloc");
  *packet = (struct packet){.due_us = departure_us + link->delay_us, .size = size};
  memcpy(packet->data, data, size);
  if (queue->first) queue->last->next = packet;
  else queue->first = packet;
  queue->last = packet;
  queue->bytes += size;
}

static void receive_from(int source) {
  unsigned char data[MAX_PACKET_BYTES];
  for (int count = 0; count < READS_PER_TURN; count++) {
    int size = read(devices[source].fd, data, sizeof data);
    if (size < 0 && errno == EAGAIN) return;
    if (size < 0) fail("read from wan0");
    int target = find_target(data, size);
    if (target >= 0) enqueue_or_drop(source * host_count + target, data, size);
  }
}

/* Deliver the packets that are due, in their order of arrival. Return the time at which the next one is due. */
static int64_t deliver_due_packets(void) {
  int64_t now = now_us(), next_due_us = now + SECOND_US;
  for (int pair = 0; pair < host_count * host_count; pair++) {
    struct queue *queue = &queues[pair];
    while (queue->first && queue->first->due_us <= now) {
      struct packet *packet = queue->first;
      /* A device that is down refuses the packet, which is then lost. */
      if (write(devices[pair % host_count].fd, packet->data, packet->size) > 0) {
        links[pair].delivered_packets++;
        links[pair].lateness_us += now - packet->due_us;
      }
      queue->first = packet->next;
      queue->bytes -= packet->size;
      free(packet);
    }
    if (queue->first && queue->first->due_us < next_due_us) next_due_us = queue->first->due_us;
  }
  return next_due_us;
}

int main(int argc, char **argv) {
  host_count = (argc - 2) / 2;
  if (argc % 2 || host_count < 1 || host_count > MAX_HOSTS) {
    fprintf(stderr, "usage: emulator TABLE NAMESPACE ADDRESS..., with at most %d namespaces\n", MAX_HOSTS);
    return 2;
  }
  size_t table_bytes = sizeof *links * host_count * host_count;
  links = mmap(NULL, table_bytes, PROT_READ | PROT_WRITE, MAP_SHARED, open(argv[1], O_RDWR), 0);
  if (links == MAP_FAILED) fail(argv[1]);
  for (int host = 0; host < host_count; host++) {
    const char *address = argv[3 + 2 * host];
    if (!inet_aton(address, &addresses[host])) {
      fprintf(stderr, "%s is not an IPv4 address\n", address);
      return 2;
    }
    devices[host] = (struct pollfd){.fd = create_device(argv[2 + 2 * host]), .events = POLLIN};
  }
  puts("ready");
  fflush(stdout);
  for (;;) {
    int64_t next_due_us = deliver_due_packets();
    int64_t wait_us = next_due_us - now_us();
    if (wait_us < 0) wait_us = 0;
    struct timespec timeout = {wait_us / SECOND_US, wait_us % SECOND_US * 1000};
    if (ppoll(devices, host_count, &timeout, NULL) < 0 && errno != EINTR) fail("ppoll");
    for (int host = 0; host < host_count; host++)
      if (devices[host].revents) receive_from(host);
  }
}
