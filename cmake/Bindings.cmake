# The Python extensions, one `_core` a package: theseus_py, resccl and hermod over libtheseus.so.0, flowsim on its own.

# The c10d::Backend depends on the installed torch, so it ships as source (theseus_py/torch/extension.py compiles it).
install(DIRECTORY "${PROJECT_SOURCE_DIR}/csrc/bindings/c10d" DESTINATION theseus_py/lib/c10d/bindings COMPONENT wheel)
install(FILES "${PROJECT_SOURCE_DIR}/csrc/process_group/group.h" DESTINATION theseus_py/lib/c10d/process_group COMPONENT wheel)

if(NOT THESEUS_BINDINGS OR THESEUS_SANITIZE)
  return()
endif()

find_package(Python 3.12 QUIET COMPONENTS Interpreter Development.Module)
if(NOT Python_FOUND)
  message(STATUS "Python extensions left out: no Python >= 3.12 with its headers (python3-dev); set -DPython_EXECUTABLE=...")
  return()
endif()
if(NOT pybind11_DIR)
  execute_process(
    COMMAND "${Python_EXECUTABLE}" -m pybind11 --cmakedir
    OUTPUT_VARIABLE pybind11_DIR OUTPUT_STRIP_TRAILING_WHITESPACE ERROR_QUIET)
endif()
set(PYBIND11_FINDPYTHON ON)
find_package(pybind11 2.12 QUIET CONFIG)
if(NOT pybind11_FOUND)
  message(STATUS "Python extensions left out: ${Python_EXECUTABLE} has no pybind11 (pip install pybind11)")
  return()
endif()

# theseus_extension(PACKAGE FOLDER [SUBFOLDERS ...] LIBRARIES ... [RPATH path]): PACKAGE/_core, target PACKAGE_core, from
# the files of csrc/FOLDER and of the named subfolders. A folder without sources makes no target.
function(theseus_extension package folder)
  cmake_parse_arguments(PARSE_ARGV 2 extension "" "RPATH" "SUBFOLDERS;LIBRARIES")
  list(TRANSFORM extension_SUBFOLDERS REPLACE ".+" "csrc/${folder}/\\0/*.cc" OUTPUT_VARIABLE patterns)
  file(GLOB sources CONFIGURE_DEPENDS "csrc/${folder}/*.cc" ${patterns})
  if(NOT sources)
    return()
  endif()
  set(target ${package}_core)
  pybind11_add_module(${target} MODULE NO_EXTRAS ${sources})
  target_link_libraries(${target} PRIVATE ${extension_LIBRARIES})
  theseus_optimise(${target} -O1)
  if(extension_SUBFOLDERS)
    # The sub-folders are a second unit: as one, it takes over a minute.
    set_target_properties(${target} PROPERTIES UNITY_BUILD_MODE GROUP)
    file(GLOB below ${patterns})
    set_source_files_properties(${sources} PROPERTIES UNITY_GROUP own)
    set_source_files_properties(${below} PROPERTIES UNITY_GROUP below)
  endif()
  if(package STREQUAL "flowsim")
    target_precompile_headers(${target} PRIVATE <pybind11/pybind11.h> <pybind11/stl.h> ${THESEUS_STANDARD_HEADERS})
  else()
    theseus_reuse_headers(${target} flowsim_core)
  endif()
  # A static layer inside an extension is that extension's own: its names must not meet libtheseus.so.0's in one process.
  target_link_options(${target} PRIVATE "LINKER:--exclude-libs,ALL")
  set_target_properties(${target} PROPERTIES
    OUTPUT_NAME _core
    DEFINE_SYMBOL ""  # a macro of its own would keep an extension from sharing precompiled headers
    LIBRARY_OUTPUT_DIRECTORY "${CMAKE_BINARY_DIR}/python/${package}"
    INSTALL_RPATH "${extension_RPATH}")
  install(TARGETS ${target} LIBRARY DESTINATION ${package} COMPONENT wheel)
endfunction()

theseus_extension(flowsim bindings/flowsim LIBRARIES theseus_flowsim theseus_base)
theseus_extension(theseus_py bindings SUBFOLDERS arrays gpu LIBRARIES theseus RPATH "$ORIGIN/lib")
theseus_extension(resccl bindings/resccl LIBRARIES theseus RPATH "$ORIGIN/../theseus_py/lib")
theseus_extension(hermod bindings/hermod LIBRARIES theseus RPATH "$ORIGIN/../theseus_py/lib")
