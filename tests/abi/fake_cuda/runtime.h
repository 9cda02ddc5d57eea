/* What the files of the fake CUDA runtime share, in C and C++. */
#pragma once

enum { kSuccess = 0, kInvalidValue = 1, kOutOfMemory = 2, kInvalidDevice = 101, kNotReady = 600, kNotSupported = 801 };
enum { kDevices = 4, kMemoryHost = 1, kMemoryDevice = 2 };

typedef int Error;

typedef struct {
  int kind;
  int device;
  void* device_pointer;
  void* host_pointer;
  long reserved[8];
} PointerAttributes;

/* Returns the error, and keeps it for cudaGetLastError. */
__attribute__((visibility("hidden"))) Error note(Error error);
