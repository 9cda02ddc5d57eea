# libleveller_rdma.so, which `leveller run` loads before a program that uses verbs. Built where there are headers of verbs.

if(NOT TARGET theseus_leveller_shim OR THESEUS_SANITIZE)
  return()
endif()

set(rdma_map "${PROJECT_SOURCE_DIR}/csrc/leveller_shim/shim/hooks.map")
add_library(leveller_rdma SHARED "${PROJECT_SOURCE_DIR}/csrc/leveller_shim/shim/hooks.cc")
target_link_libraries(leveller_rdma PRIVATE theseus_leveller_shim)
set_target_properties(leveller_rdma PROPERTIES LINK_DEPENDS "${rdma_map}")
# It comes into any program, also one with a C++ library of its own or none; and its thread lives as long as the process.
target_link_options(leveller_rdma PRIVATE -static-libstdc++ -static-libgcc "LINKER:--version-script=${rdma_map}"
  "LINKER:-z,nodelete" "LINKER:--no-undefined")
install(TARGETS leveller_rdma LIBRARY DESTINATION leveller/lib COMPONENT wheel)
