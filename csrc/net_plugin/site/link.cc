#include "net_plugin/site/link.h"

#include "net_plugin/pinned_buffer.h"

namespace theseus::nccl_net::site {
namespace {

constexpr size_t kGreetingBytes = 4096;
constexpr size_t kCopiesAtOnce = 8;

}  // namespace

struct Link::Columns {
  void* data[kMaxGrouped];
  size_t sizes[kMaxGrouped];
  int short_sizes[kMaxGrouped];
  int tags[kMaxGrouped];
  void* regions[kMaxGrouped];
  void* events[kMaxGrouped];
};

Link::Link(const Access& access, const Nic& nic, std::string_view handle, bool greets)
    : access_(access),
      plugin_(*access.plugin),
      nic_(nic),
      sends_(!handle.empty()),
      greets_(greets),
      greeting_{padding_memory(!sends_).data(), kGreetingBytes} {
  handle.copy(handle_.data(), handle_.size());
  if (!sends_ && !check(plugin_.listen(access_, nic.device, handle_.data(), &listener_), "listen")) listener_ = nullptr;
}

Link::~Link() {
  for (const auto& [memory, region] : regions_) plugin_.set_up.deregister_memory(connection_, region);
  if (connection_ != nullptr) (sends_ ? plugin_.finish.close_sender : plugin_.finish.close_receiver)(connection_);
  if (listener_ != nullptr) plugin_.finish.close_listener(listener_);
}

Status Link::error(Code code, const char* call) const {
  return {code, std::string(call) + " of the site's plugin " + plugin_.name + " has returned error " +
                    std::to_string(static_cast<int>(code)) + " on " + nic_.name};
}

bool Link::check(Code code, const char* call) {
  if (code != Code::Success) status_ = error(code, call);
  return code == Code::Success;
}

bool Link::establish() {
  if (established_ || !status_.ok()) return ready();
  if (connection_ == nullptr) {
    void* made = nullptr;
    const bool ok = sends_ ? check(plugin_.connect(access_, nic_.device, handle_.data(), &made, &offload_), "connect")
                           : check(plugin_.set_up.accept(listener_, &made, &offload_), "accept");
    if (!ok || made == nullptr) return false;
    connection_ = made;
    if (!sends_) plugin_.finish.close_listener(std::exchange(listener_, nullptr));
  }
  const Buffer greeting{greeting_.data, greeting_.bytes, 0, &greeting_};
  if (greets_ && greeting_request_ == nullptr) greeting_request_ = post({&greeting, 1});
  established_ = !greets_ || test(greeting_request_);
  return established_;
}

Status Link::add(const Memory* memory) {
  if (regions_.contains(memory)) return {};
  const int kind = memory->on_gpu ? kGpuMemory : kHostMemory;
  void* region = nullptr;
  const Code code = memory->dmabuf < 0
                        ? plugin_.set_up.register_memory(connection_, memory->data, memory->bytes, kind, &region)
                        : plugin_.set_up.register_dma_buf(connection_, memory->data, memory->bytes, kind,
                                                          memory->dmabuf_offset, memory->dmabuf, &region);
  if (code != Code::Success) return error(code, "regMr");
  regions_[memory] = region;
  return {};
}

void Link::forget(const Memory* memory) {
  if (const auto entry = regions_.extract(memory)) plugin_.set_up.deregister_memory(connection_, entry.mapped());
}

Link::Columns Link::columns_of(std::span<const Buffer> buffers) {
  Columns all{};
  for (size_t index = 0; index < buffers.size() && status_.ok(); ++index) {
    const Buffer& buffer = buffers[index];
    all.data[index] = buffer.data;
    all.sizes[index] = buffer.bytes;
    all.short_sizes[index] = static_cast<int>(buffer.bytes);
    all.tags[index] = buffer.tag;
    all.events[index] = buffer.event;
    if (buffer.region == nullptr) continue;
    status_ = add(static_cast<const Memory*>(buffer.region));
    if (status_.ok()) all.regions[index] = regions_[buffer.region];
  }
  return all;
}

// NCCL's hint that a receive needs no completion is not passed on: the sender waits to hear of its arrival.
void* Link::post(std::span<const Buffer> buffers) {
  auto [data, sizes, short_sizes, tags, regions, events] = columns_of(buffers);
  if (!status_.ok()) return nullptr;
  const auto count = static_cast<int>(buffers.size());
  void* request = nullptr;
  Code code = Code::Success;
  if (const DataPath* const later = plugin_.later) {
    code = sends_ ? later->send(connection_, data[0], sizes[0], tags[0], regions[0], events[0], &request)
                  : later->receive(connection_, count, data, sizes, tags, regions, events, &request);
  } else {
    code = sends_ ? plugin_.version_8->send(connection_, data[0], short_sizes[0], tags[0], regions[0], &request)
                  : plugin_.version_8->receive(connection_, count, data, short_sizes, tags, regions, &request);
  }
  if (request != nullptr) ++open_requests_;
  return check(code, sends_ ? "isend" : "irecv") ? request : nullptr;
}

void* Link::flush(std::span<const Buffer> buffers) {
  Columns all = columns_of(buffers);
  if (!status_.ok()) return nullptr;
  void* request = nullptr;
  const Code code = plugin_.finish.flush(connection_, static_cast<int>(buffers.size()), all.data, all.short_sizes,
                                         all.regions, &request);
  if (request != nullptr) ++open_requests_;
  return check(code, "iflush") ? request : nullptr;
}

bool Link::test(void*& request, int* sizes) {
  if (request == nullptr || !status_.ok()) return false;
  int done = 0, unused[kMaxGrouped];
  if (!check(plugin_.finish.test(request, &done, sizes == nullptr ? unused : sizes), "test") || done == 0) return false;
  request = nullptr;
  --open_requests_;
  return true;
}

Loopback::Loopback(const Access& access, const Nic& nic)
    : in_(std::make_unique<Link>(access, nic, "", /*greets=*/true)),
      out_(std::make_unique<Link>(access, nic, in_->handle(), /*greets=*/true)) {}

uint64_t Loopback::copy(const Buffer& to, const Buffer& from) {
  copies_.push_back({Half{to}, Half{from}});
  return copied_ + copies_.size();
}

void Loopback::advance() {
  if (!status().ok()) return;
  out_->establish();
  in_->establish();
  if (!ready()) return;
  for (size_t side = 0; side < 2; ++side) {
    Link& link = side == 0 ? *in_ : *out_;
    bool is_oldest = true;
    for (size_t index = 0; index < std::min(copies_.size(), kCopiesAtOnce); ++index) {
      Half& half = copies_[index][side];
      if (half.done) continue;
      if (half.request == nullptr) half.request = link.post({&half.buffer, 1});
      if (half.request == nullptr) break;
      is_oldest = half.done = is_oldest && link.test(half.request);
    }
  }
  for (; busy() && copies_.front()[0].done && copies_.front()[1].done; ++copied_) copies_.pop_front();
}

}  // namespace theseus::nccl_net::site
