# The toolchain file of `make test-aarch64`: Debian's cross compiler, with qemu-user to run the tests.

set(CMAKE_SYSTEM_NAME Linux)
set(CMAKE_SYSTEM_PROCESSOR aarch64)
set(CMAKE_CXX_COMPILER aarch64-linux-gnu-g++)
# GCC notes each argument that a release before 10 would have passed in another way.
set(CMAKE_CXX_FLAGS_INIT -Wno-psabi)
# Graviton 2's core, the oldest in servers. QEMU's default also emulates pointer authentication, which is slow.
set(CMAKE_CROSSCOMPILING_EMULATOR qemu-aarch64 -cpu neoverse-n1 -L /usr/aarch64-linux-gnu
  -E "THESEUS_EMU_COMPILER=${CMAKE_CXX_COMPILER}")
