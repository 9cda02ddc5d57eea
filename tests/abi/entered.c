/* Prints what a process has inherited, one "kind name value" on each line. It is linked to NCCL, and never calls it. */
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

static void lines_of(const char* kind, const char* path) {
  char line[4096];
  FILE* file = fopen(path, "r");
  while (fgets(line, sizeof line, file)) printf("%s %s", kind, line);
  fclose(file);
}

int main(int count, char** symbols) {
  for (char** variable = environ; *variable; ++variable) printf("variable %.*s\n", (int)strcspn(*variable, "\n"), *variable);
  lines_of("status", "/proc/self/status");
  lines_of("limit", "/proc/self/limits");
  lines_of("map", "/proc/self/maps");
  DIR* descriptors = opendir("/proc/self/fd");
  for (struct dirent* each; (each = readdir(descriptors));) printf("descriptor %s\n", each->d_name);
  for (int at = 1; at < count; ++at) {
    Dl_info owner = {.dli_fname = "nobody"};
    dladdr(dlsym(RTLD_DEFAULT, symbols[at]), &owner);
    printf("symbol %s %s\n", symbols[at], owner.dli_fname);
  }
}
