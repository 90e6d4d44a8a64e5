/* An LD_PRELOAD library that injects disk faults into a node. While the file named by DISK_FAULT_SWITCH exists, its
 * contents select the fault:
 *
 *   sync    fsync and fdatasync fail with EIO
 *   write   writes to files fail with EIO
 *   full    writes to files fail with ENOSPC, including log output on standard error
 *   short   a write of more than 64 KiB to a file writes only half of its bytes
 *   hang TEXT
 *           fsync and fdatasync block in the files whose path contains TEXT
 *   delay SYNC READ TEXT
 *           each sync and each read waits that many microseconds in the files whose path contains TEXT, or until the fault
 *           ends. A delayed call creates a file whose name is that of the switch, followed by .sync or .read
 *   read INODE FROM TO TEXT
 *           bytes FROM to TO cannot be read (EIO) in the files whose path contains TEXT, and which have that inode unless it is 0
 *
 * Only regular files are affected, not sockets or pipes. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/types.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

static const char *mode(void)
{
	static __thread char text[256];
	static int (*real_open)(const char *, int, ...);
	static ssize_t (*real_read)(int, void *, size_t);
	const char *path = getenv("DISK_FAULT_SWITCH");
	int fd, saved = errno;
	ssize_t length;

	if (!real_open) {
		real_open = dlsym(RTLD_NEXT, "open");
		real_read = dlsym(RTLD_NEXT, "read");
	}
	fd = path ? real_open(path, O_RDONLY | O_CLOEXEC) : -1;
	if (fd < 0) {
		errno = saved;
		return "";
	}
	length = real_read(fd, text, sizeof(text) - 1);
	close(fd);
	text[length > 0 ? length : 0] = 0;
	errno = saved;
	return text;
}

static int is_file(int fd)
{
	struct stat status;

	return fstat(fd, &status) == 0 && S_ISREG(status.st_mode);
}

/* The node writes its log through a duplicate of the standard error descriptor. */
static int is_log(int fd)
{
	struct stat status, log;

	return fstat(fd, &status) == 0 && fstat(STDERR_FILENO, &log) == 0 &&
	       status.st_dev == log.st_dev && status.st_ino == log.st_ino;
}

/* Returns the errno to inject for a write to fd, or 0 for none. */
static int write_error(int fd)
{
	const char *now;

	if (!is_file(fd))
		return 0;
	now = mode();
	if (strncmp(now, "write", 5) == 0)
		return is_log(fd) ? 0 : EIO;
	return strncmp(now, "full", 4) == 0 ? ENOSPC : 0;
}

/* Returns how many bytes of a write to fd are written. */
static size_t writable(int fd, size_t length)
{
	return length > 65536 && is_file(fd) && strncmp(mode(), "short", 5) == 0 ? length / 2 : length;
}

static int path_contains(int fd, const char *text)
{
	char link[32], path[4096] = "";

	snprintf(link, sizeof(link), "/proc/self/fd/%d", fd);
	return readlink(link, path, sizeof(path) - 1) >= 0 && strstr(path, text);
}

enum call { SYNC, READ };

/* Returns the current delay of a call on fd, in microseconds. */
static unsigned long long delay_us(int fd, enum call call)
{
	char text[200];
	unsigned long long delays[2];

	if (!is_file(fd) || sscanf(mode(), "delay %llu %llu %199s", &delays[SYNC], &delays[READ], text) != 3)
		return 0;
	return path_contains(fd, text) ? delays[call] : 0;
}

static unsigned long long monotonic_us(void)
{
	struct timespec now;

	clock_gettime(CLOCK_MONOTONIC, &now);
	return now.tv_sec * 1000000ULL + now.tv_nsec / 1000;
}

static void delay(int fd, enum call call)
{
	char marker[4096];
	unsigned long long started, waited, total = delay_us(fd, call);

	if (!total)
		return;
	started = monotonic_us();
	snprintf(marker, sizeof(marker), "%s.%s", getenv("DISK_FAULT_SWITCH"), call == SYNC ? "sync" : "read");
	close(open(marker, O_WRONLY | O_CREAT | O_CLOEXEC, 0600));
	while ((waited = monotonic_us() - started) < total) {
		usleep(total - waited < 10000 ? total - waited : 10000);
		total = delay_us(fd, call);
	}
}

static int sync_error(int fd)
{
	char text[200];

	delay(fd, SYNC);
	while (sscanf(mode(), "hang %199s", text) == 1 && path_contains(fd, text))
		usleep(10000);
	return is_file(fd) && strncmp(mode(), "sync", 4) == 0 ? EIO : 0;
}

#define WRITER(type, name, parameters, arguments)                     \
	type name parameters                                          \
	{                                                             \
		static type(*real) parameters;                        \
		int error = write_error(fd);                          \
                                                                      \
		if (!real)                                            \
			real = dlsym(RTLD_NEXT, #name);               \
		if (error) {                                          \
			errno = error;                                \
			return -1;                                    \
		}                                                     \
		return real arguments;                                \
	}

WRITER(ssize_t, write, (int fd, const void *bytes, size_t length), (fd, bytes, writable(fd, length)))
WRITER(ssize_t, writev, (int fd, const struct iovec *parts, int count), (fd, parts, count))
WRITER(ssize_t, pwrite, (int fd, const void *bytes, size_t length, off_t at), (fd, bytes, length, at))
WRITER(ssize_t, pwrite64, (int fd, const void *bytes, size_t length, off64_t at), (fd, bytes, length, at))
WRITER(int, fallocate, (int fd, int how, off_t at, off_t length), (fd, how, at, length))
WRITER(int, fallocate64, (int fd, int how, off64_t at, off64_t length), (fd, how, at, length))

#define SYNCER(name)                                                  \
	int name(int fd)                                              \
	{                                                             \
		static int (*real)(int);                              \
		int error = sync_error(fd);                           \
                                                                      \
		if (!real)                                            \
			real = dlsym(RTLD_NEXT, #name);               \
		if (error) {                                          \
			errno = error;                                \
			return -1;                                    \
		}                                                     \
		return real(fd);                                      \
	}

SYNCER(fsync)
SYNCER(fdatasync)

/* Returns how many of the bytes at an offset can be read, or -1 if the first one cannot. */
static ssize_t readable(int fd, size_t length, off64_t at)
{
	char text[200];
	unsigned long inode;
	long from, to;
	struct stat status;

	delay(fd, READ);
	if (!is_file(fd) || sscanf(mode(), "read %lu %ld %ld %199s", &inode, &from, &to, text) != 4)
		return length;
	if (!path_contains(fd, text) || fstat(fd, &status) != 0)
		return length;
	if ((inode && inode != status.st_ino) || at >= to || at + (off64_t)length <= from)
		return length;
	errno = EIO;
	return at < from ? from - at : -1;
}

#define READER(name, parameters, offset, arguments)                   \
	ssize_t name parameters                                       \
	{                                                             \
		static ssize_t(*real) parameters;                     \
		ssize_t count = readable(fd, length, offset);         \
                                                                      \
		if (count < 0)                                        \
			return -1;                                    \
		if (!real)                                            \
			real = dlsym(RTLD_NEXT, #name);               \
		return real arguments;                                \
	}

READER(read, (int fd, void *bytes, size_t length), lseek64(fd, 0, SEEK_CUR), (fd, bytes, count))
READER(pread64, (int fd, void *bytes, size_t length, off64_t at), at, (fd, bytes, count, at))
