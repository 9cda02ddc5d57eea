// Loads the emulated libibverbs, which lies beside this program, before the library looks for one of that name.
#include <filesystem>
#include <iostream>

#include "world.h"

int main(int count, char** arguments) {
  if (theseus::testing::on_real_verbs()) GTEST_FLAG_SET(filter, "-Emulated*");
  ::testing::InitGoogleTest(&count, arguments);
  setenv("THESEUS_IB_CLASSES", "0,32,64,96,128,160", 1);
  if (!theseus::testing::on_real_verbs()) {
    setenv("VERBS_HOSTS", "2", 1);
    setenv("VERBS_NICS", "2", 1);
    const auto library = std::filesystem::read_symlink("/proc/self/exe").parent_path() / "verbs" / "libibverbs.so.1";
    if (dlopen(library.c_str(), RTLD_NOW | RTLD_GLOBAL) == nullptr) {
      std::cerr << dlerror() << '\n';
      return 1;
    }
  }
  return RUN_ALL_TESTS();
}
