// What every driver promises about devices, peer access and errors.
#include <numeric>
#include <thread>

#include "unit/drivers/driver_testing.h"

namespace theseus::cuda {
namespace {

class DeviceContract : public OnEachDriver {};
ON_DRIVERS(DeviceContract, "emulator", "fake", "real");

TEST_P(DeviceContract, DevicesAreCountedAndDescribed) {
  ASSERT_GT(driver().device_count(), 0);
  for (int device = 0; device < driver().device_count(); ++device) {
    const DeviceInfo info = take(driver().device_info(device));
    EXPECT_EQ(info.ordinal, device);
    EXPECT_FALSE(info.name.empty());
    EXPECT_FALSE(info.pci.empty());
    EXPECT_GT(info.multiprocessors, 0);
    EXPECT_GT(info.memory_bytes, 0u);
    EXPECT_GT(info.max_threads, 0);
    EXPECT_GT(info.max_shared_bytes, 0);
    EXPECT_TRUE(take(driver().can_access_peer(device, device)));
    for (int other = 0; other < device; ++other) EXPECT_NE(take(driver().device_info(other)).uuid, info.uuid);
  }
}

TEST_P(DeviceContract, DevicesThatAreNotThereAreRefused) {
  for (const int device : {-1, driver().device_count()}) {
    EXPECT_EQ(driver().device_info(device).status().code(), Code::InvalidArgument);
    EXPECT_EQ(driver().allocate(device, 1).status().code(), Code::InvalidArgument);
    EXPECT_EQ(driver().create_stream(device).status().code(), Code::InvalidArgument);
    EXPECT_EQ(driver().set_current_device(device).code(), Code::InvalidArgument);
  }
}

TEST_P(DeviceContract, CurrentDeviceIsTheThreads) {
  const int last = driver().device_count() - 1;
  expect_ok(driver().set_current_device(last));
  EXPECT_EQ(take(driver().current_device()), last);
  // Calls that name another device leave it.
  device_memory<char>(1, 0);
  EXPECT_EQ(take(driver().current_device()), last);
  std::thread([this] { EXPECT_EQ(take(driver().current_device()), 0); }).join();
  expect_ok(driver().set_current_device(0));
}

TEST_P(DeviceContract, PeerAccessIsEnabledOrRefusedAsReported) {
  std::vector<int> values(1000);
  std::iota(values.begin(), values.end(), 0);
  for (int peer = 0; peer < driver().device_count(); ++peer) {
    if (!take(driver().can_access_peer(0, peer))) {
      EXPECT_EQ(driver().enable_peer(0, peer).code(), Code::UnhandledCudaError);
      continue;
    }
    expect_ok(driver().enable_peer(0, peer));
    expect_ok(driver().enable_peer(0, peer));
    int* there = device_memory<int>(values.size(), peer);
    int* here = device_memory<int>(values.size());
    to_device(there, values, peer);
    expect_ok(driver().copy(0, here, there, values.size() * sizeof(int), nullptr));
    EXPECT_EQ(from_device(here, values.size()), values) << "from device " << peer;
  }
}

TEST_P(DeviceContract, ARefusedCallIsExplainedAndIsNotSticky) {
  const Status refused = driver().load(0, KernelImage(1000, 7)).status();
  EXPECT_FALSE(refused.ok());
  EXPECT_GT(refused.message().size(), 10u) << refused.message();
  EXPECT_EQ(driver().load(0, KernelImage()).status().code(), Code::InvalidArgument);
  expect_ok(driver().synchronize(0, Stream()));
}

}  // namespace
}  // namespace theseus::cuda
