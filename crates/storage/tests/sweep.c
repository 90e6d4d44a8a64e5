/* An LD_PRELOAD library that counts the file operations below FAULT_DIR, and fails the one with number FAULT_AT.
 *
 * FAULT_ERRNO is the error. With ENOSPC, only operations that can allocate space count. If FAULT_LASTS is set, all later
 * operations fail too. The first fault is printed, and creates the file FAULT_FLAG. The count is printed at exit. */
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

enum { READS, ALLOCATES };

static atomic_long count;

/* Returns the number of the operation if it fails, and otherwise 0. `path` is relative to `fd` unless it is absolute. */
static long fails(const char *call, int kind, int fd, const char *volatile path)
{
	char link[32], target[4096] = "";
	const char *directory = getenv("FAULT_DIR");
	int error = atoi(getenv("FAULT_ERRNO"));
	long number, at = atol(getenv("FAULT_AT"));

	if (!path || (error == ENOSPC && kind == READS))
		return 0;
	if (path[0] != '/') {
		snprintf(link, sizeof(link), "/proc/self/fd/%d", fd);
		if (readlink(link, target, sizeof(target) - 1) < 0)
			return 0;
		path = target;
	}
	if (strncmp(path, directory, strlen(directory)) != 0)
		return 0;
	number = ++count;
	if (number < at || (number > at && !getenv("FAULT_LASTS")))
		return 0;
	if (number == at) {
		dprintf(STDOUT_FILENO, "fault %s .%s\n", call, path + strlen(directory));
		close(creat(getenv("FAULT_FLAG"), 0600));
	}
	errno = error;
	return number;
}

__attribute__((destructor)) static void print_count(void)
{
	dprintf(STDOUT_FILENO, "operations %ld\n", (long)count);
}

#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))
#define WRAP(type, failure, name, kind, fd, path, parameters, arguments)             \
	type name parameters                                                         \
	{                                                                            \
		return fails(#name, kind, fd, path) ? failure : REAL(name) arguments; \
	}

WRAP(ssize_t, -1, read, READS, fd, "", (int fd, void *to, size_t n), (fd, to, n))
WRAP(ssize_t, -1, write, ALLOCATES, fd, "", (int fd, const void *from, size_t n), (fd, from, n))
WRAP(int, -1, fsync, ALLOCATES, fd, "", (int fd), (fd))
WRAP(int, -1, fdatasync, ALLOCATES, fd, "", (int fd), (fd))
WRAP(int, -1, ftruncate64, READS, fd, "", (int fd, off64_t n), (fd, n))
WRAP(int, -1, rename, ALLOCATES, -1, to, (const char *from, const char *to), (from, to))
WRAP(int, -1, linkat, ALLOCATES, b, to, (int a, const char *from, int b, const char *to, int how), (a, from, b, to, how))
WRAP(int, -1, unlink, READS, -1, path, (const char *path), (path))
WRAP(int, -1, unlinkat, READS, fd, path, (int fd, const char *path, int how), (fd, path, how))
WRAP(int, -1, mkdir, ALLOCATES, -1, path, (const char *path, mode_t mode), (path, mode))
WRAP(int, -1, statx, READS, fd, path, (int fd, const char *path, int a, unsigned b, struct statx *to), (fd, path, a, b, to))
WRAP(DIR *, NULL, opendir, READS, -1, path, (const char *path), (path))
WRAP(struct dirent64 *, NULL, readdir64, READS, dirfd(directory), "", (DIR *directory), (directory))

int open64(const char *path, int flags, ...)
{
	va_list rest;
	int mode;

	va_start(rest, flags);
	mode = flags & O_CREAT ? va_arg(rest, int) : 0;
	va_end(rest);
	return fails("open", flags & O_CREAT ? ALLOCATES : READS, -1, path) ? -1 : REAL(open64)(path, flags, mode);
}

/* A read that reaches a bad block returns the bytes before it, without an error. */
ssize_t pread64(int fd, void *to, size_t n, off64_t at)
{
	long number = fails("pread", READS, fd, "");

	if (number % 2 == 1 && n > 1)
		return REAL(pread64)(fd, to, n / 2, at);
	return number ? -1 : REAL(pread64)(fd, to, n, at);
}

/* The log is filled with zeros in many pieces. A fault in any piece but the first has the same effect, so two count. */
static int is_later_piece(const char *from, size_t n, off64_t at)
{
	static _Thread_local off64_t end;
	static _Thread_local int pieces;
	int is_zeros = n > 0 && from[0] == 0 && memcmp(from, from + 1, n - 1) == 0;

	pieces = !is_zeros ? 0 : at == end ? pieces + 1 : 1;
	end = at + (off64_t)n;
	return pieces > 2;
}

/* A write that fails may have stored some of its bytes. */
ssize_t pwrite64(int fd, const void *from, size_t n, off64_t at)
{
	int failed = !is_later_piece(from, n, at) && fails("pwrite", ALLOCATES, fd, "") != 0, error = errno;
	ssize_t written = REAL(pwrite64)(fd, from, failed ? n / 2 : n, at);

	if (!failed)
		return written;
	errno = error;
	return -1;
}
