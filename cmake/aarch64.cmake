# The toolchain file of `make test-aarch64`: Debian's cross compiler, with qemu-user to run the tests.

set(CMAKE_SYSTEM_NAME Linux)
set(CMAKE_SYSTEM_PROCESSOR aarch64)
set(CMAKE_CXX_COMPILER aarch64-linux-gnu-g++)
# GCC notes each argument that a release before 10 would have passed in another way.
set(CMAKE_CXX_FLAGS_INIT -Wno-psabi)
# The emulated GPUs compile their kernels with the first c++ on PATH.
file(CONFIGURE OUTPUT "${CMAKE_BINARY_DIR}/bin/c++" CONTENT "#!/bin/sh\nexec aarch64-linux-gnu-g++ \"$@\"\n" @ONLY)
file(CHMOD "${CMAKE_BINARY_DIR}/bin/c++" PERMISSIONS OWNER_READ OWNER_WRITE OWNER_EXECUTE)
# Graviton 2's core, the oldest in servers. QEMU's default also emulates pointer authentication, which is slow.
set(CMAKE_CROSSCOMPILING_EMULATOR qemu-aarch64 -cpu neoverse-n1 -L /usr/aarch64-linux-gnu
  -E "PATH=${CMAKE_BINARY_DIR}/bin:$ENV{PATH}")
