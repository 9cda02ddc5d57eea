# tests/unit/<folder>/*_test.cc become one GoogleTest program, build/tests/test_<folder>.
# tests/emu/*.cc become build/tests/test_emu, which sets THESEUS_DEVICE itself.
# They link the static libraries, so a sanitizer sees everything and hidden names can be tested.

add_custom_target(theseus_tests)
if(NOT THESEUS_TESTS)
  return()
endif()
set(gtest_folder /usr/src/googletest/googletest)
if(CMAKE_CROSSCOMPILING AND EXISTS "${gtest_folder}")
  # The system's library is for this machine, but Debian's package googletest has the sources.
  add_library(gtest STATIC EXCLUDE_FROM_ALL "${gtest_folder}/src/gtest-all.cc")
  add_library(gtest_main STATIC EXCLUDE_FROM_ALL "${gtest_folder}/src/gtest_main.cc")
  target_include_directories(gtest SYSTEM PUBLIC "${gtest_folder}/include" PRIVATE "${gtest_folder}")
  target_compile_options(gtest PRIVATE -O0)
  target_link_libraries(gtest_main PUBLIC gtest)
  add_library(GTest::gtest ALIAS gtest)
  add_library(GTest::gtest_main ALIAS gtest_main)
else()
  find_package(GTest QUIET)
endif()
if(NOT TARGET GTest::gtest)
  message(STATUS "C++ tests left out: GoogleTest is not installed (Debian, Ubuntu: apt-get install libgtest-dev)")
  return()
endif()

enable_testing()
# What tests/sources.h declares.
file(CONFIGURE OUTPUT "${CMAKE_BINARY_DIR}/tests/sources.cc" CONTENT
  "#include \"sources.h\"\n\nstd::filesystem::path theseus::tests_folder() { return R\"(@PROJECT_SOURCE_DIR@/tests)\"; }\n"
  @ONLY)
add_library(theseus_tests_folder STATIC "${CMAKE_BINARY_DIR}/tests/sources.cc")
target_include_directories(theseus_tests_folder PRIVATE "${PROJECT_SOURCE_DIR}/tests")

# A program, since headers that are precompiled for a library do not suit one.
add_executable(gtest_headers EXCLUDE_FROM_ALL "${THESEUS_EMPTY_SOURCE}")
target_link_libraries(gtest_headers PRIVATE GTest::gtest GTest::gtest_main Threads::Threads)
target_precompile_headers(gtest_headers PRIVATE <gtest/gtest.h> <filesystem> <random> ${THESEUS_STANDARD_HEADERS})

# theseus_test_program(NAME SOURCES...): build/tests/test_NAME, which is the test NAME to ctest.
function(theseus_test_program name)
  add_executable(test_${name} ${ARGN})
  target_include_directories(test_${name} PRIVATE "${PROJECT_SOURCE_DIR}/tests")
  set_target_properties(test_${name} PROPERTIES RUNTIME_OUTPUT_DIRECTORY "${CMAKE_BINARY_DIR}/tests")
  # Tests take longer to compile than to run, but for those that compute: kernels, references, simulations.
  if(name MATCHES "^(kernels|engines|context|compiler|rdma_paths)$")
    target_compile_options(test_${name} PRIVATE $<$<CONFIG:Release>:-O1>)
  else()
    target_compile_options(test_${name} PRIVATE $<$<CONFIG:Release>:-Og>)
  endif()
  theseus_reuse_headers(test_${name} gtest_headers)
  add_dependencies(theseus_tests test_${name})
  add_test(NAME ${name} COMMAND test_${name})
  set_tests_properties(${name} PROPERTIES TIMEOUT 1200
    ENVIRONMENT "UBSAN_OPTIONS=print_stacktrace=1;TSAN_OPTIONS=second_deadlock_stack=1")
endfunction()

foreach(layer IN LISTS THESEUS_LAYERS THESEUS_SIDE_LAYERS)
  set(folder "${PROJECT_SOURCE_DIR}/tests/unit/${layer}")
  file(GLOB sources CONFIGURE_DEPENDS "${folder}/*_test.cc")
  if(THESEUS_SANITIZE)
    # Minutes to compile and to run; the tests beside it run the same kernels on a sample.
    list(FILTER sources EXCLUDE REGEX "/device_matrix_test\\.cc$")
  endif()
  if(NOT sources OR NOT TARGET theseus_${layer})
    continue()
  endif()
  theseus_test_program(${layer} ${sources})
  target_link_libraries(test_${layer} PRIVATE theseus_${layer} theseus_tests_folder GTest::gtest GTest::gtest_main)
  if(layer MATCHES "^(drivers|transport|engines)$")
    target_link_libraries(test_${layer} PRIVATE theseus_emulator)
  endif()
endforeach()

if(THESEUS_SANITIZE STREQUAL "thread")
  # These run on a simulated network, in one thread: minutes in which there is no race to find.
  set_property(TEST transport APPEND PROPERTY ENVIRONMENT
    "GTEST_FILTER=-MultiRail.*:SimulationTest.*:Preemption.UrgentMessages*:Preemption.DoesNotTriggerFailover")
  set_property(TEST transport PROPERTY RUN_SERIAL TRUE)  # one of its tests depends on a real rate
endif()

# theseus_simulation(NAME LAYER): the tests of tests/unit/NAME, on the simulated kernel. Each function __wrap_SYMBOL of
# the kernel's system_calls.cc, and of the folder's own, gets the library's calls of SYMBOL.
function(theseus_simulation name layer)
  set(kernel "${PROJECT_SOURCE_DIR}/tests/unit/control_plane")
  file(GLOB sources CONFIGURE_DEPENDS "${PROJECT_SOURCE_DIR}/tests/unit/${name}/*.cc")
  if(NOT sources)
    return()
  endif()
  list(APPEND sources "${kernel}/simulated_kernel.cc" "${kernel}/system_calls.cc")
  list(REMOVE_DUPLICATES sources)
  theseus_test_program(${name} ${sources})
  list(FILTER sources INCLUDE REGEX "/system_calls\\.cc$")
  set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS ${sources})
  foreach(source IN LISTS sources)
    file(READ "${source}" text)
    string(REGEX MATCHALL "__wrap_[A-Za-z0-9_]+" wrapped "${text}")
    list(TRANSFORM wrapped REPLACE "^__wrap_" "LINKER:--wrap=")
    target_link_options(test_${name} PRIVATE ${wrapped})
  endforeach()
  target_link_libraries(test_${name} PRIVATE theseus_${layer} GTest::gtest GTest::gtest_main)
endfunction()
theseus_simulation(control_plane bootstrap)

if(THESEUS_SANITIZE MATCHES "address")
  # A program of its own, so that `make asan-simulations` need not compile the transport's other tests.
  theseus_test_program(transport_simulation "${PROJECT_SOURCE_DIR}/tests/unit/transport/simulation_test.cc")
  target_link_libraries(test_transport_simulation PRIVATE theseus_transport GTest::gtest GTest::gtest_main)
endif()

file(GLOB sources CONFIGURE_DEPENDS "${PROJECT_SOURCE_DIR}/tests/emu/*.cc")
if(sources)
  theseus_test_program(emu ${sources})
  target_include_directories(test_emu PRIVATE "${PROJECT_SOURCE_DIR}/tests/unit/runtime")
  target_link_libraries(test_emu PRIVATE theseus_emulator theseus_runtime GTest::gtest)
  # Emulated kernels are loaded with variables of their own for each thread, in which LeakSanitizer loses its way (and ends
  # the process) where it looks for pointers.
  set_property(TEST emu engines APPEND PROPERTY
    ENVIRONMENT "LSAN_OPTIONS=use_tls=0:suppressions=${PROJECT_SOURCE_DIR}/tests/emu/no_leaks.txt")
endif()

# The emulated libibverbs on the simulated fabric and as a libibverbs.so.1, and the verbs backend's contract, which
# runs on that or on real devices.
if(TARGET theseus_leveller_shim)
  set(folder "${PROJECT_SOURCE_DIR}/tests/unit/leveller_shim/program")
  file(GLOB sources CONFIGURE_DEPENDS "${PROJECT_SOURCE_DIR}/tests/unit/leveller_shim/emulator/core/*.cc")
  add_library(verbs_core STATIC EXCLUDE_FROM_ALL ${sources})
  target_include_directories(verbs_core PUBLIC "${PROJECT_SOURCE_DIR}/tests" "${PROJECT_SOURCE_DIR}/csrc")
  target_include_directories(verbs_core SYSTEM PUBLIC "${THESEUS_VERBS_INCLUDE}")
  # With the plugin's objects instead of its library, which would build the runtime too: the plugin does not call that.
  theseus_simulation(rdma_paths engines)
  target_sources(test_rdma_paths PRIVATE $<TARGET_OBJECTS:theseus_net_plugin>)
  set_target_properties(theseus_net_plugin PROPERTIES OPTIMIZE_DEPENDENCIES ON)
  target_link_libraries(test_rdma_paths PRIVATE verbs_core)
  file(GLOB sources CONFIGURE_DEPENDS "${PROJECT_SOURCE_DIR}/tests/unit/leveller_shim/emulator/*.cc")
  add_library(verbs_emulator STATIC EXCLUDE_FROM_ALL ${sources})
  # A program that does not call the functions of libibverbs must be able to leave them out.
  set_target_properties(verbs_core verbs_emulator PROPERTIES UNITY_BUILD OFF)
  target_link_libraries(verbs_emulator PUBLIC verbs_core Threads::Threads ${CMAKE_DL_LIBS})
  target_link_libraries(test_leveller_shim PRIVATE verbs_emulator)
  add_library(verbs_emulated SHARED "${folder}/links.cc")
  target_link_libraries(verbs_emulated PRIVATE verbs_emulator)
  target_link_options(verbs_emulated PRIVATE "LINKER:--version-script=${folder}/libibverbs.map")
  set_target_properties(verbs_emulated PROPERTIES
    OUTPUT_NAME ibverbs SOVERSION 1 LIBRARY_OUTPUT_DIRECTORY "${CMAKE_BINARY_DIR}/tests/verbs")
  file(GLOB sources CONFIGURE_DEPENDS "${PROJECT_SOURCE_DIR}/tests/verbs/*.cc")
  theseus_test_program(verbs ${sources})
  target_link_libraries(test_verbs PRIVATE theseus_emulator theseus_transport GTest::gtest)
  add_dependencies(test_verbs verbs_emulated)
endif()

# A program that uses verbs, linked to them and opening them itself.
if(TARGET leveller_rdma)
  add_executable(verbs_linked "${folder}/main.cc")
  target_link_libraries(verbs_linked PRIVATE verbs_emulated)
  add_executable(verbs_opens "${folder}/main.cc")
  target_compile_definitions(verbs_opens PRIVATE OPENS_VERBS)
  target_link_libraries(verbs_opens PRIVATE ${CMAKE_DL_LIBS})
  set_target_properties(verbs_linked verbs_opens PROPERTIES RUNTIME_OUTPUT_DIRECTORY "${CMAKE_BINARY_DIR}/tests")
  add_dependencies(theseus_tests verbs_linked verbs_opens)
endif()
