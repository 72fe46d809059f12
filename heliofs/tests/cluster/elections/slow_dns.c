/* Preloaded in place of the resolver. The file $SLOW_DNS holds a delay in milliseconds and the
 * address of every name; without an address, queries fail. No query leaves the process. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints,
                struct addrinfo **result) {
    __typeof__(getaddrinfo) *next = dlsym(RTLD_NEXT, "getaddrinfo");
    FILE *file = fopen(getenv("SLOW_DNS"), "r");
    unsigned delay = 0;
    char address[16];
    if (!file)
        return EAI_SYSTEM;
    int fields = fscanf(file, "%u %15s", &delay, address);
    fclose(file);
    usleep(delay * 1000);
    return fields == 2 ? next(address, service, hints, result) : EAI_AGAIN;
}
