# The emulated GPU machine of tests/gpu_machine, and the PTX runner of tests/ptx: build/tests/gpu_machine/*.so.

if(NOT THESEUS_TESTS OR THESEUS_SANITIZE OR CMAKE_CROSSCOMPILING)
  return()
endif()

add_custom_target(gpu_machine)
add_dependencies(theseus_tests gpu_machine)

# theseus_machine_library(NAME PATTERN LIBRARIES...): from the files of tests/ that match PATTERN.
function(theseus_machine_library name pattern)
  file(GLOB sources CONFIGURE_DEPENDS "${PROJECT_SOURCE_DIR}/tests/${pattern}")
  add_library(${name} SHARED ${sources})
  target_include_directories(${name} PRIVATE "${PROJECT_SOURCE_DIR}/tests" "${PROJECT_SOURCE_DIR}/csrc")
  target_link_libraries(${name} PRIVATE ${ARGN} Threads::Threads ${CMAKE_DL_LIBS})
  set(folder "${CMAKE_BINARY_DIR}/tests/gpu_machine")
  set_target_properties(${name} PROPERTIES
    LIBRARY_OUTPUT_DIRECTORY "${folder}" INSTALL_RPATH "${folder};${CMAKE_LIBRARY_OUTPUT_DIRECTORY}")
  # Only the runner computes.
  target_compile_options(${name} PRIVATE $<IF:$<STREQUAL:${name},ptx>,-O3,-O1>)
  add_dependencies(gpu_machine ${name})
endfunction()

theseus_machine_library(ptx "ptx/*.cc")
theseus_machine_library(ptx_kernel "gpu_machine/ptx_kernel.cc" ptx)
theseus_machine_library(fake_cuda "gpu_machine/driver/*.cc" ptx theseus-cuda-emu theseus)
theseus_machine_library(fake_cudart "gpu_machine/runtime/*.cc" fake_cuda ptx)
theseus_machine_library(fake_nvml "gpu_machine/nvml.cc" fake_cuda)
set_target_properties(fake_cuda PROPERTIES OUTPUT_NAME cuda SOVERSION 1)
set_target_properties(fake_nvml PROPERTIES OUTPUT_NAME nvidia-ml SOVERSION 1)
# One that is too old for Theseus, the machine's own, and one with windows and the device API.
foreach(version 21504 22707 23007)
  theseus_machine_library(fake_nccl_${version} "gpu_machine/fake_nccl.cc")
  target_compile_definitions(fake_nccl_${version} PRIVATE VERSION=${version})
  set_target_properties(fake_nccl_${version} PROPERTIES INSTALL_RPATH ""
    OUTPUT_NAME nccl SOVERSION 2 LIBRARY_OUTPUT_DIRECTORY "${CMAKE_BINARY_DIR}/tests/gpu_machine/fake_nccl/${version}")
endforeach()

# The runner's lanes are vector loops. Not -march=native, with which a build would run only on its own kind of processor.
file(STRINGS /proc/cpuinfo has_avx2 REGEX "^flags.* avx2 .*bmi2" LIMIT_COUNT 1)
if(has_avx2)
  target_compile_options(ptx PRIVATE -mavx2 -mbmi -mbmi2 -mlzcnt -mpopcnt)
endif()
