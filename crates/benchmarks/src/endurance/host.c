/* An LD_PRELOAD library that moves a process's clocks forward, and drops a node's datagrams.
 *
 * All processes map the file that ENDURANCE_HOST names, so a change applies to them at the same instant. The monotonic clock
 * moves only in processes that have ENDURANCE_HOST_MONOTONIC. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <netinet/in.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const struct state {
	/* The number of days by which the clocks are ahead. */
	uint16_t days;
	/* The UDP port to and from which datagrams are dropped, or 0. */
	uint16_t lossy_port;
	/* The share of those datagrams that is dropped. */
	uint16_t loss_percent;
} initial;

static const volatile struct state *state = &initial;
static int moves_monotonic;

__attribute__((constructor)) static void map_state(void)
{
	int fd = open(getenv("ENDURANCE_HOST"), O_RDONLY);

	state = mmap(NULL, sizeof(*state), PROT_READ, MAP_SHARED, fd, 0);
	if (state == MAP_FAILED)
		abort();
	close(fd);
	srandom(getpid());
	moves_monotonic = getenv("ENDURANCE_HOST_MONOTONIC") != NULL;
}

static time_t offset(clockid_t clock)
{
	return clock == CLOCK_REALTIME || (clock == CLOCK_MONOTONIC && moves_monotonic) ? state->days * (time_t)86400 : 0;
}

int clock_gettime(clockid_t clock, struct timespec *time)
{
	static int (*real)(clockid_t, struct timespec *);

	if (!real)
		real = dlsym(RTLD_NEXT, "clock_gettime");
	if (real(clock, time) != 0)
		return -1;
	time->tv_sec += offset(clock);
	return 0;
}

/* Rust's condition variables and channels pass an absolute deadline to the kernel, whose clock has not moved. */
long syscall(long number, ...)
{
	static long (*real)(long, ...);
	struct timespec deadline;
	long args[6];
	va_list list;

	va_start(list, number);
	for (int at = 0; at < 6; at++)
		args[at] = va_arg(list, long);
	va_end(list);
	if (number == SYS_futex && ((int)args[1] & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET && args[3]) {
		deadline = *(struct timespec *)args[3];
		deadline.tv_sec -= offset(args[1] & FUTEX_CLOCK_REALTIME ? CLOCK_REALTIME : CLOCK_MONOTONIC);
		if (deadline.tv_sec < 0)
			deadline.tv_sec = 0;
		args[3] = (long)&deadline;
	}
	if (!real)
		real = dlsym(RTLD_NEXT, "syscall");
	return real(number, args[0], args[1], args[2], args[3], args[4], args[5]);
}

/* The port has the same position in IPv4 and IPv6 addresses. */
static int is_lossy(int fd, const struct sockaddr_in *to)
{
	uint16_t port = htons(state->lossy_port);
	struct sockaddr_in6 from;
	socklen_t length = sizeof(from);

	return port && to && (to->sin_port == port || (getsockname(fd, (struct sockaddr *)&from, &length) == 0 && from.sin6_port == port));
}

ssize_t sendmsg(int fd, const struct msghdr *message, int flags)
{
	static ssize_t (*real)(int, const struct msghdr *, int);

	if (is_lossy(fd, message->msg_name) && random() % 100 < state->loss_percent)
		return message->msg_iov[0].iov_len;
	if (!real)
		real = dlsym(RTLD_NEXT, "sendmsg");
	return real(fd, message, flags);
}
