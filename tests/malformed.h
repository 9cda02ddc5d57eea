// Malformed input for decoders, the same on every run.
#pragma once

#include <algorithm>
#include <cstddef>
#include <random>
#include <string>
#include <vector>

namespace theseus::testing {

// Every prefix of a valid message, a huge length at every place, and `count` each of damaged, longer and random ones.
inline std::vector<std::string> malformed_variants(const std::string& valid, int count = 1000, unsigned seed = 1) {
  std::mt19937 random(seed);
  const auto noise = [&](size_t most) {
    std::string bytes(1 + random() % most, '\0');
    std::generate(bytes.begin(), bytes.end(), [&] { return static_cast<char>(random()); });
    return bytes;
  };
  std::vector<std::string> variants;
  for (size_t at = 0; at < valid.size(); ++at) {
    variants.push_back(valid.substr(0, at));
    variants.push_back(std::string(valid).replace(at, 4, 4, '\xff'));
  }
  for (int i = 0; i < count; ++i) {
    std::string damaged = valid;
    for (const char byte : noise(4)) damaged[random() % damaged.size()] = byte;
    variants.push_back(damaged);
    variants.push_back(valid + noise(64));
    variants.push_back(noise(2 * valid.size()));
  }
  variants.push_back(valid + std::string(size_t{1} << 20, '\0'));
  return variants;
}

}  // namespace theseus::testing
