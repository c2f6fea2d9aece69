/* LD_PRELOAD shim that keeps an undo log of file changes that a power failure could lose.
 * `tests/testkit/src/lossy_disk.rs` preloads it and rolls those changes back.
 *
 * The undo directory (LOSSY_DISK_NOTES) has a file for each inode N changed since its last fsync:
 *   bytes-N  One record per file change: offset, length and previous file size (64 bits each),
 *            followed by the overwritten bytes.
 *   names-N  One tab-separated line per directory change: `+ path`, `- inode path` or
 *            `> inode from to`. The inode identifies the unlinked or replaced file, or is 0.
 *   lost-N   An unlinked or replaced file, kept so that it can be restored.
 *
 * Each record is written before its change. An fsync discards the records after a simulated disk
 * delay. No real fsync is needed, because written data survives the process. Directory creation is
 * treated as immediately durable.
 *
 * While the undo directory contains a file named `full`, writes that would grow a file are cut
 * short or fail with ENOSPC. The unsupported calls writev and fallocate abort the process.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

/* Simulated fsync latency, so that power failures can occur during an fsync. */
static const struct timespec FSYNC_DELAY = {.tv_nsec = 1000 * 1000};

/* Serializes file changes and their undo records. */
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
/* Only paths with this prefix are tracked. */
static const char *tracked_prefix;
static const char *undo_dir;
/* Indexed by file descriptor. */
static unsigned char tracked_fds[1 << 20];

static void die(const char *message)
{
    dprintf(STDERR_FILENO, "lossy_disk.c: %s (errno %d)\n", message, errno);
    abort();
}

static void undo_path(char *path, const char *kind, ino_t inode)
{
    if (snprintf(path, PATH_MAX, "%s/%s-%ju", undo_dir, kind, (uintmax_t)inode) >= PATH_MAX)
        die("undo log path is too long");
}

static int real_open(const char *path, int flags, mode_t mode)
{
    return (int)syscall(SYS_openat, AT_FDCWD, path, flags, mode);
}

/* Appends an undo record in a single write, so that only the last record can be torn. */
static void record(const char *kind, ino_t inode, const void *bytes, size_t length)
{
    char path[PATH_MAX];
    undo_path(path, kind, inode);
    int to = real_open(path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    if (to < 0 || syscall(SYS_write, to, bytes, length) != (long)length)
        die("failed to write undo record");
    syscall(SYS_close, to);
}

__attribute__((constructor)) static void init(void)
{
    tracked_prefix = getenv("LOSSY_DISK_BELOW");
    undo_dir = getenv("LOSSY_DISK_NOTES");
    if (tracked_prefix == NULL || undo_dir == NULL)
        die("LOSSY_DISK_BELOW and LOSSY_DISK_NOTES must be set");
    record("loaded", 0, "", 0);
}

static int is_tracked_path(const char *path)
{
    return tracked_prefix != NULL && strncmp(path, tracked_prefix, strlen(tracked_prefix)) == 0;
}

static int is_tracked_fd(int file)
{
    if (file >= (int)sizeof tracked_fds)
        die("file descriptor exceeds the tracking table");
    return file >= 0 && tracked_fds[file];
}

static struct stat status(int file)
{
    struct stat status;
    if (fstat(file, &status) != 0)
        die("fstat failed");
    return status;
}

/* Records the bytes at `offset` that are about to be overwritten or truncated. */
static void record_bytes(int file, uint64_t offset, uint64_t length)
{
    struct stat before = status(file);
    uint64_t size = (uint64_t)before.st_size;
    uint64_t old = offset < size ? (length < size - offset ? length : size - offset) : 0;
    uint64_t head[3] = {offset, length, size};
    char *all = malloc(sizeof head + old);
    if (all == NULL)
        die("out of memory");
    memcpy(all, head, sizeof head);
    if (syscall(SYS_pread64, file, all + sizeof head, old, offset) != (long)old)
        die("failed to read the bytes being overwritten");
    record("bytes", before.st_ino, all, sizeof head + old);
    free(all);
}

/* Records an entry change in the parent directory of `path`. */
static void record_names(const char *path, const char *format, ...)
{
    char text[3 * PATH_MAX], directory[PATH_MAX];
    va_list arguments;
    va_start(arguments, format);
    int length = vsnprintf(text, sizeof text, format, arguments);
    va_end(arguments);
    const char *name = strrchr(path, '/');
    if (length >= (int)sizeof text || name == NULL || name - path >= PATH_MAX)
        die("path is too long or not absolute");
    memcpy(directory, path, name - path);
    directory[name - path] = 0;
    struct stat status;
    if (stat(directory, &status) != 0)
        die("failed to stat parent directory");
    record("names", status.st_ino, text, length);
}

static void discard(const char *kind, ino_t inode)
{
    char path[PATH_MAX];
    undo_path(path, kind, inode);
    syscall(SYS_unlinkat, AT_FDCWD, path, 0);
}

/* Deletes the saved copies of a directory's unlinked files once the unlinks are durable. */
static void discard_unlinked(ino_t directory)
{
    char path[PATH_MAX], line[3 * PATH_MAX];
    undo_path(path, "names", directory);
    FILE *names = fopen(path, "re");
    if (names == NULL)
        return;
    while (fgets(line, sizeof line, names) != NULL) {
        uintmax_t inode;
        if (sscanf(line, "%*c\t%ju\t", &inode) == 1 && inode != 0) {
            undo_path(path, "lost", inode);
            if (syscall(SYS_unlinkat, AT_FDCWD, path, 0) == 0)
                discard("bytes", inode);
        }
    }
    fclose(names);
}

static int simulate_fsync(int file)
{
    if (!is_tracked_fd(file))
        return 0;
    nanosleep(&FSYNC_DELAY, NULL);
    pthread_mutex_lock(&lock);
    struct stat now = status(file);
    if (S_ISDIR(now.st_mode)) {
        discard_unlinked(now.st_ino);
        discard("names", now.st_ino);
    } else {
        discard("bytes", now.st_ino);
    }
    pthread_mutex_unlock(&lock);
    return 0;
}

static int open_any(const char *path, int flags, mode_t mode)
{
    if (!is_tracked_path(path))
        return real_open(path, flags, mode);
    pthread_mutex_lock(&lock);
    struct stat before;
    int exists = stat(path, &before) == 0;
    if (!exists && flags & O_CREAT)
        record_names(path, "+\t%s\n", path);
    int file = real_open(path, flags & ~O_TRUNC, mode);
    int error = errno;
    if (file >= 0) {
        is_tracked_fd(file);
        tracked_fds[file] = 1;
        if (!exists)
            /* The inode number may have been reused. */
            discard("bytes", status(file).st_ino);
        else if (flags & O_TRUNC && before.st_size > 0) {
            record_bytes(file, 0, before.st_size);
            if (syscall(SYS_ftruncate, file, 0) != 0)
                die("failed to truncate file");
        }
    }
    pthread_mutex_unlock(&lock);
    errno = error;
    return file;
}

int open(const char *path, int flags, ...)
{
    va_list arguments;
    va_start(arguments, flags);
    mode_t mode = flags & O_CREAT ? va_arg(arguments, mode_t) : 0;
    va_end(arguments);
    return open_any(path, flags, mode);
}

int open64(const char *path, int flags, ...) __attribute__((alias("open")));

int close(int file)
{
    if (is_tracked_fd(file))
        tracked_fds[file] = 0;
    return (int)syscall(SYS_close, file);
}

ssize_t pwrite64(int file, const void *bytes, size_t length, off64_t offset)
{
    if (!is_tracked_fd(file))
        return syscall(SYS_pwrite64, file, bytes, length, offset);
    pthread_mutex_lock(&lock);
    char full[PATH_MAX];
    snprintf(full, sizeof full, "%s/full", undo_dir);
    off64_t size = status(file).st_size;
    ssize_t result = -1;
    int error = ENOSPC;
    if (offset + (off64_t)length > size && access(full, F_OK) == 0)
        length = offset < size ? size - offset : 0;
    if (length > 0) {
        record_bytes(file, offset, length);
        result = syscall(SYS_pwrite64, file, bytes, length, offset);
        error = errno;
    }
    pthread_mutex_unlock(&lock);
    errno = error;
    return result;
}

ssize_t write(int file, const void *bytes, size_t length)
{
    if (!is_tracked_fd(file) || length == 0)
        return syscall(SYS_write, file, bytes, length);
    ssize_t result = pwrite64(file, bytes, length, lseek(file, 0, SEEK_CUR));
    if (result > 0)
        lseek(file, result, SEEK_CUR);
    return result;
}

int ftruncate64(int file, off64_t size)
{
    if (!is_tracked_fd(file))
        return (int)syscall(SYS_ftruncate, file, size);
    pthread_mutex_lock(&lock);
    off64_t before = status(file).st_size;
    if (size < before)
        record_bytes(file, size, before - size);
    else if (size > before)
        record_bytes(file, before, size - before);
    int result = (int)syscall(SYS_ftruncate, file, size);
    int error = errno;
    pthread_mutex_unlock(&lock);
    errno = error;
    return result;
}

int fsync(int file)
{
    return is_tracked_fd(file) ? simulate_fsync(file) : (int)syscall(SYS_fsync, file);
}

int fdatasync(int file)
{
    return is_tracked_fd(file) ? simulate_fsync(file) : (int)syscall(SYS_fdatasync, file);
}

int unlink(const char *path)
{
    struct stat before;
    if (!is_tracked_path(path) || stat(path, &before) != 0)
        return (int)syscall(SYS_unlinkat, AT_FDCWD, path, 0);
    char lost[PATH_MAX];
    pthread_mutex_lock(&lock);
    record_names(path, "-\t%ju\t%s\n", (uintmax_t)before.st_ino, path);
    undo_path(lost, "lost", before.st_ino);
    int result = (int)syscall(SYS_renameat2, AT_FDCWD, path, AT_FDCWD, lost, 0);
    int error = errno;
    pthread_mutex_unlock(&lock);
    errno = error;
    return result;
}

int rename(const char *from, const char *to)
{
    if (!is_tracked_path(from))
        return (int)syscall(SYS_renameat2, AT_FDCWD, from, AT_FDCWD, to, 0);
    char lost[PATH_MAX];
    struct stat replaced = {0};
    pthread_mutex_lock(&lock);
    int exists = stat(to, &replaced) == 0;
    record_names(from, ">\t%ju\t%s\t%s\n", (uintmax_t)replaced.st_ino, from, to);
    undo_path(lost, "lost", replaced.st_ino);
    /* The link already exists if a previous process was killed at this point. */
    if (exists && syscall(SYS_linkat, AT_FDCWD, to, AT_FDCWD, lost, 0) != 0 && errno != EEXIST)
        die("failed to save the file replaced by rename");
    int result = (int)syscall(SYS_renameat2, AT_FDCWD, from, AT_FDCWD, to, 0);
    int error = errno;
    pthread_mutex_unlock(&lock);
    errno = error;
    return result;
}

ssize_t writev(int file, const struct iovec *iov, int count)
{
    if (is_tracked_fd(file))
        die("writev is not supported on tracked files");
    return syscall(SYS_writev, file, iov, count);
}

int fallocate64(int file, int mode, off64_t offset, off64_t length)
{
    if (is_tracked_fd(file))
        die("fallocate is not supported on tracked files");
    return (int)syscall(SYS_fallocate, file, mode, offset, length);
}
