// Short texts that one rank of a communicator posts and any other may wait for, on any thread and outside the order of
// the communicator's calls. They spread along the agreement's tree.
#pragma once

#include <condition_variable>
#include <functional>
#include <map>
#include <mutex>
#include <string>
#include <vector>

#include "base/clock.h"
#include "base/result.h"

namespace theseus {

class Bulletin {
 public:
  using Send = std::function<void(int to, std::string bytes)>;
  // Keys are below `keys`.
  Bulletin(std::vector<int> neighbours, uint32_t keys, Send send)
      : neighbours_(std::move(neighbours)), keys_(keys), send_(std::move(send)) {}

  // Of several texts with one key, a rank keeps the first that reaches it.
  void post(uint32_t key, const std::string& text);
  bool has(uint32_t key);
  // `what`: for the error at the deadline.
  Result<std::string> await(uint32_t key, const std::string& what, const Deadline& deadline);
  // Ignores a malformed message.
  void receive(int from, const std::string& bytes);

 private:
  void spread(int from, uint32_t key, const std::string& text);

  const std::vector<int> neighbours_;
  const uint32_t keys_;
  const Send send_;
  std::mutex mutex_;
  std::condition_variable posted_;
  std::map<uint32_t, std::string> texts_;
};

}  // namespace theseus
