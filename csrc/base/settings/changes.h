// Settings of the process (base/env.h) that the program has changed after its first communicator.
#pragma once

#include <string>
#include <vector>

namespace theseus {

// The names of those whose new value means something else than the one that the process keeps.
std::vector<std::string> changed_settings();

// The settings that name interfaces and addresses have led to an error. The next communicator reads them anew, so that
// a program such as a notebook can correct them.
void reject_address_settings();

}  // namespace theseus
