# One set of compile options for every target.

if(NOT CMAKE_BUILD_TYPE AND NOT CMAKE_CONFIGURATION_TYPES)
  set(CMAKE_BUILD_TYPE Release CACHE STRING "Release, RelWithDebInfo or Debug" FORCE)
endif()

set(CMAKE_CXX_STANDARD 20)
set(CMAKE_CXX_STANDARD_REQUIRED ON)
set(CMAKE_CXX_EXTENSIONS OFF)
set(CMAKE_POSITION_INDEPENDENT_CODE ON)
set(CMAKE_EXPORT_COMPILE_COMMANDS ON)
set(CMAKE_CXX_FLAGS_RELEASE "-O2 -DNDEBUG")

# Most of the build is spent optimising, so a target may take another level than the release's.
function(theseus_optimise target level)
  if(NOT THESEUS_SANITIZE)
    target_compile_options(${target} PRIVATE $<$<CONFIG:Release>:${level}>)
  endif()
endfunction()

# Most of a file's time goes into headers and templates that its neighbours need as well. A whole folder, not batches, so
# that two files with the same private name clash at once, and not when a third one moves the border between batches.
set(CMAKE_UNITY_BUILD ${THESEUS_UNITY})
set(CMAKE_UNITY_BUILD_BATCH_SIZE 0)

# The libraries find each other beside themselves, wherever the package lands, in the build tree as after an install.
set(CMAKE_BUILD_WITH_INSTALL_RPATH ON)
set(CMAKE_LIBRARY_OUTPUT_DIRECTORY "${CMAKE_BINARY_DIR}/lib")
set(CMAKE_ARCHIVE_OUTPUT_DIRECTORY "${CMAKE_BINARY_DIR}/archive")

# Fused multiply-add would let two compilers, or two vector widths, round one reduction differently, and ranks must agree to the bit.
add_compile_options(-Wall -Wextra -ffp-contract=off)
# Our own functions are not meant to be replaced from outside, so calls between them need no indirection.
add_compile_options(-fno-semantic-interposition)

# GCC 12 takes the "undefined" operands of its own AVX-512 intrinsics for uninitialised variables, and sees overlapping copies
# in plain string concatenation (GCC bugs 105593 and 105651).
if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU" AND CMAKE_CXX_COMPILER_VERSION VERSION_LESS 13)
  add_compile_options(-Wno-maybe-uninitialized -Wno-uninitialized -Wno-restrict)
endif()

# By default GCC first collects its garbage at 128 MB, and then again and again. Most units end below this limit.
if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU" AND THESEUS_UNITY)
  add_compile_options(--param=ggc-min-heapsize=786432)
endif()

if(THESEUS_WERROR)
  add_compile_options(-Werror)
endif()

if(THESEUS_SANITIZE)
  # The first finding ends a test. -O1 keeps the stacks true and the build short; -UNDEBUG has the assertions checked as well.
  add_compile_options(
    -fsanitize=${THESEUS_SANITIZE} -fno-sanitize-recover=all -fno-omit-frame-pointer -g1 -O1 -UNDEBUG)
  add_link_options(-fsanitize=${THESEUS_SANITIZE})
  if(THESEUS_SANITIZE MATCHES "undefined")
    # A third of the time to compile, for what AddressSanitizer finds as well.
    add_compile_options(-fno-sanitize=null,object-size,vptr)
  endif()
endif()

# Objects do not depend on where the checkout is, so that all checkouts share ccache's entries.
add_compile_options("-fmacro-prefix-map=${PROJECT_SOURCE_DIR}/=")
find_program(THESEUS_CCACHE ccache)
if(THESEUS_CCACHE AND NOT CMAKE_CXX_COMPILER_LAUNCHER)
  set(CMAKE_CXX_COMPILER_LAUNCHER env "CCACHE_BASEDIR=${PROJECT_SOURCE_DIR}" CCACHE_NOHASHDIR=1 "${THESEUS_CCACHE}")
endif()

# Precompiled headers save each unit two or three seconds. ccache would not cache such units, and a build without unity
# is the one that finds a missing #include.
set(THESEUS_STANDARD_HEADERS algorithm array atomic chrono cmath condition_variable cstring deque functional map memory
  mutex numeric optional set span string thread unordered_map vector)
list(TRANSFORM THESEUS_STANDARD_HEADERS REPLACE ".+" "<\\0>")
if(CMAKE_CXX_COMPILER_LAUNCHER OR NOT THESEUS_UNITY OR NOT CMAKE_CXX_COMPILER_ID STREQUAL "GNU")
  set(CMAKE_DISABLE_PRECOMPILE_HEADERS ON)
endif()
# The source of a target that exists only for its precompiled headers.
set(THESEUS_EMPTY_SOURCE "${CMAKE_BINARY_DIR}/empty.cc")
file(CONFIGURE OUTPUT "${THESEUS_EMPTY_SOURCE}" CONTENT "")

function(theseus_reuse_headers target from)
  if(NOT CMAKE_DISABLE_PRECOMPILE_HEADERS)
    target_precompile_headers(${target} REUSE_FROM ${from})
  endif()
endfunction()

set(THREADS_PREFER_PTHREAD_FLAG ON)
find_package(Threads REQUIRED)
