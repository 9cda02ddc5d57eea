// Settings: where a value comes from, what is accepted, and that bad ones are named and replaced by the default.
#include "base/env.h"

#include <gtest/gtest.h>
#include <stdlib.h>
#include <unistd.h>

#include <algorithm>
#include <fstream>
#include <set>

#include "base/settings/changes.h"

namespace theseus {
namespace {

class Settings : public ::testing::Test {
 protected:
  void SetUp() override {
    // The user's own settings file must not matter.
    set("HOME", "/nonexistent");
  }
  void TearDown() override {
    for (const std::string& name : names_) unsetenv(name.c_str());
    reload_settings();
  }
  void set(const std::string& name, const std::string& value) {
    names_.insert(name);
    setenv(name.c_str(), value.c_str(), 1);
    reload_settings();
  }
  static bool warned(const std::string& part) {
    const auto warnings = settings_warnings();
    return std::any_of(warnings.begin(), warnings.end(),
                       [&](const std::string& warning) { return warning.find(part) != std::string::npos; });
  }
  static SettingDescription described(const std::string& name) {
    for (const auto& setting : describe_settings()) {
      if (setting.name == name) return setting;
    }
    return {};
  }
  std::set<std::string> names_;
};

TEST_F(Settings, DefaultsHoldWithoutAnything) {
  EXPECT_EQ(settings::slots(), 8);
  EXPECT_EQ(settings::heartbeat_timeout(), 10.0);
  EXPECT_EQ(settings::timeout(), 0.0);
  EXPECT_TRUE(settings::shm());
  EXPECT_EQ(described("THESEUS_SLOTS").source, "default");
}

// A default is parsed from its text, so an expression in env.def would silently be 0.
TEST_F(Settings, EveryDefaultIsAValidValue) {
  for (const auto& each : describe_settings()) {
    if (!each.default_value.empty()) set(each.name.c_str(), each.default_value.c_str());
  }
  EXPECT_EQ(settings_warnings(), std::vector<std::string>());
}

TEST_F(Settings, NcclsSettingsMeanWhatTheyMeanToNccl) {
  const struct {
    const char *name, *given, *meant;  // null: as if it were not set
    bool warns = false;
  } cases[] = {{"NCCL_SOCKET_FAMILY", "IPv4", nullptr, true},
               {"NCCL_SOCKET_FAMILY", "AF_INET6", "AF_INET6"},
               {"NCCL_IB_ADDR_FAMILY", "af_inet6", nullptr, true},
               {"NCCL_SOCKET_IFNAME", "0", nullptr},
               {"NCCL_IB_HCA", " mlx5_0", " mlx5_0"},
               {"NCCL_COMM_ID", "host:29500 # root", "host:29500"},
               {"NCCL_COMM_ID", "[::1]:80/", "[::1]:80"},
               {"NCCL_COMM_ID", "host", "host:65535"},
               {"NCCL_IB_RETRY_CNT", "13", nullptr, true},
               {"NCCL_IB_TIMEOUT", "22 # long", "22"},
               {"NCCL_IB_TIMEOUT", "\"22\"", nullptr, true},
               {"NCCL_IB_DISABLE", "true", nullptr, true},
               {"NCCL_IB_DISABLE", "2", "1"},
               {"NCCL_IB_MERGE_NICS", "off", nullptr, true},
               {"NCCL_IB_ECE_ENABLE", "False", "0"},
               {"NCCL_IB_TC", "-1", nullptr},
               {"NCCL_IB_TC", "0", "0"},
               {"NCCL_IB_SL", "AUTO", nullptr},
               {"NCCL_IB_GID_INDEX", "auto", "-1"},
               {"NCCL_IB_ADAPTIVE_ROUTING", "2", "1"},
               {"NCCL_IB_DATA_DIRECT", "-1", "0"},
               {"NCCL_IB_PCI_RELAXED_ORDERING", "3", "0"},
               {"NCCL_COMM_BLOCKING", "2", nullptr},
               {"NCCL_MAX_CTAS", "-1", nullptr},
               {"NCCL_MAX_NCHANNELS", "0", "1"},
               {"NCCL_MIN_NCHANNELS", "-5", "0"},
               {"NCCL_NET_GDR_LEVEL", "", nullptr},
               {"NCCL_NET_GDR_LEVEL", "phb", nullptr, true},
               {"NCCL_NET_GDR_LEVEL", "PXN", "PXB"},
               {"NCCL_NET_GDR_LEVEL", "NVL", "LOC"},
               {"NCCL_NET_GDR_LEVEL", "0", "LOC"},
               {"NCCL_NET_GDR_LEVEL", "3", "PHB"},
               {"NCCL_NET_GDR_LEVEL", "10", "SYS"}};
  for (const auto& [name, given, meant, warns] : cases) {
    SCOPED_TRACE(std::string(name) + "=" + given);
    set(name, given);
    EXPECT_EQ(described(name).value, meant == nullptr ? described(name).default_value : meant);
    EXPECT_EQ(is_set(name), meant != nullptr);
    EXPECT_EQ(warned(name), warns);
    EXPECT_TRUE(CommSettings::take().status().ok());
    EXPECT_EQ(changed_settings(), std::vector<std::string>());
    unsetenv(name);
  }
  set("NCCL_SHM_DISABLE", "2");
  set("NCCL_P2P_DISABLE", "1.0");
  EXPECT_TRUE(settings::shm());
  EXPECT_FALSE(settings::p2p());
}

TEST_F(Settings, OnlyRejectedAddressesAreReadAgain) {
  set("THESEUS_NICS", "eth9");
  set("NCCL_IB_HCA", "first");
  CommSettings::take();
  setenv("THESEUS_NICS", "lo", 1);
  setenv("NCCL_IB_HCA", "second", 1);
  CommSettings::take();
  EXPECT_EQ(changed_settings(), (std::vector<std::string>{"THESEUS_NICS", "NCCL_IB_HCA"}));
  reject_address_settings();
  CommSettings::take();
  EXPECT_EQ(settings::nics() + " " + settings::ib_hca(), "lo first");
}

TEST_F(Settings, IntegersAreReadAsCDoes) {
  set("THESEUS_SLOTS", "010");
  EXPECT_EQ(settings::slots(), 8);
  set("THESEUS_SLOTS", "0x10");
  EXPECT_EQ(settings::slots(), 16);
  set("THESEUS_SLOTS", " 12 ");
  EXPECT_EQ(settings::slots(), 12);
  EXPECT_EQ(described("THESEUS_SLOTS").source, "environment");
  EXPECT_EQ(described("THESEUS_SLOTS").default_value, "8");
}

TEST_F(Settings, BadValuesAreNamedAndTheDefaultHolds) {
  for (const char* bad : {"eight", "8x", "99999999999999999999", "1", "100000", "8.5"}) {
    set("THESEUS_SLOTS", bad);
    EXPECT_EQ(settings::slots(), 8) << bad;
    EXPECT_TRUE(warned(std::string("THESEUS_SLOTS=") + bad)) << bad;
  }
  set("THESEUS_TIMEOUT", "nan");
  EXPECT_EQ(settings::timeout(), 0.0);
  EXPECT_TRUE(warned("THESEUS_TIMEOUT=nan"));
  set("THESEUS_NIC_RATE", "fast");
  EXPECT_EQ(settings::nic_rate(), 0.0);
  EXPECT_TRUE(warned("THESEUS_NIC_RATE=fast"));
}

TEST_F(Settings, AliasesCountAndTheSettingsOwnNameWins) {
  set("NCCL_ALGO", "ring");
  EXPECT_EQ(settings::algo(), "ring");
  set("THESEUS_ALGO", "tree");
  EXPECT_EQ(settings::algo(), "tree");
  set("NCCL_SHM_DISABLE", "1");
  EXPECT_FALSE(settings::shm());
  set("NCCL_SHM_DISABLE", "0");
  EXPECT_TRUE(settings::shm());
}

TEST_F(Settings, AFormerNameWorksWithoutAWarningAndStaysListed) {
  set("THESEUS_FIRST_AID", "0");
  EXPECT_FALSE(settings::failover());
  EXPECT_FALSE(warned("THESEUS_FIRST_AID"));
  EXPECT_EQ(described("THESEUS_FIRST_AID").value, "0");
  EXPECT_EQ(described("THESEUS_FAILOVER").value, "0");
}

TEST_F(Settings, UnknownVariablesAreNamed) {
  set("THESEUS_SLOTZ", "9");
  EXPECT_TRUE(warned("THESEUS_SLOTZ"));
}

TEST_F(Settings, VariablesOfBuildAndBenchmarksAreNoMistakes) {
  set("THESEUS_LIB_DIR", "lib");
  set("THESEUS_BENCH_ANYTHING", "1");
  set("THESEUS_LIB_DIRS", "lib");
  EXPECT_FALSE(warned("THESEUS_LIB_DIR "));
  EXPECT_FALSE(warned("THESEUS_BENCH_ANYTHING"));
  EXPECT_TRUE(warned("THESEUS_LIB_DIRS "));
}

TEST_F(Settings, FilesCountBelowTheEnvironment) {
  std::string path = testing::TempDir() + "theseus-conf-XXXXXX";
  close(mkstemp(path.data()));
  std::ofstream(path) << "# comment\nTHESEUS_SLOTS=32\n\nNCCL_ALGO=ring\nNCCL_ALGO=tree\nnonsense\n=5\n";
  set("NCCL_CONF_FILE", path);
  EXPECT_EQ(settings::slots(), 32);
  EXPECT_EQ(settings::algo(), "ring");
  EXPECT_EQ(described("THESEUS_SLOTS").source, "file");
  set("THESEUS_SLOTS", "16");
  EXPECT_EQ(settings::slots(), 16);
  unlink(path.c_str());
  set("NCCL_CONF_FILE", path);
  EXPECT_TRUE(warned(path));
}

TEST_F(Settings, EverySettingReadsOnAndOffAlike) {
  for (const char* off : {"off", "OFF", "0", "False", "no", "disabled", "\"off\""}) {
    for (const char* name : {"HEALING", "ADAPT", "AGENT", "CMA", "TRACE", "KERNEL_CACHE", "SHM", "SPIN"}) {
      set(std::string("THESEUS_") + name, off);
    }
    EXPECT_EQ(settings::healing() + settings::adapt() + settings::agent() + settings::kernel_cache(), "offoffoffoff");
    EXPECT_EQ(settings::cma() + settings::trace(), "0");
    EXPECT_FALSE(settings::shm());
    EXPECT_EQ(settings::spin(), 0);
    EXPECT_FALSE(warned(off));
  }
  set("THESEUS_HEALING", "True");
  EXPECT_EQ(settings::healing(), "gain");
  set("THESEUS_HEALING", "Theta");
  EXPECT_EQ(settings::healing(), "theta");
}

TEST_F(Settings, DeterministicIsASwitchWithOneMoreWord) {
  const std::pair<const char*, const char*> meanings[] = {
      {"On", "1"},   {"\"1\"", "1"}, {"2", "1"},   {"-1", "1"},      {"0x1", "1"},        {"00", "0"},
      {"none", "0"}, {"", "0"},      {"tre", "0"}, {"Tree", "tree"}, {"\"tree\"", "tree"}};
  for (const auto& [given, meant] : meanings) {
    set("THESEUS_DETERMINISTIC", given);
    EXPECT_EQ(settings::deterministic(), meant) << given;
    EXPECT_EQ(warned("none of 0, 1, tree"), std::string(given) == "tre") << given;
  }
}

TEST_F(Settings, AWordThatCannotBeMeantIsNamedOnStandardError) {
  testing::internal::CaptureStderr();
  set("THESEUS_HEALING", "of");
  reload_settings();
  EXPECT_EQ(testing::internal::GetCapturedStderr(),
            "theseus: warning: THESEUS_HEALING=of is none of gain, theta, off; using THESEUS_HEALING=gain\n");
  EXPECT_EQ(settings::healing(), "gain");
}

TEST_F(Settings, FilesAreReadAsNcclReadsThem) {
  std::string path = testing::TempDir() + "theseus-conf-XXXXXX";
  close(mkstemp(path.data()));
  const auto read = [&](const std::string& bytes) {
    std::ofstream(path) << bytes;
    set("NCCL_CONF_FILE", path);
    return settings::ib_hca() + "|" + settings::job_id() + "|" + std::to_string(settings_warnings().size());
  };
  const std::string text = "NCCL_IB_HCA=\"mlx5\" # why\r\n  # NCCL_NET=IB\nTHESEUS_JOB_ID=a#1";
  EXPECT_EQ(read(text), "\"mlx5\" # why|a#1|1");
  EXPECT_TRUE(warned("line 1, has blanks, quotes or a comment"));
  EXPECT_EQ(read("NCCL_IB_HCA=a\r\nNCCL_IB_TIMEOUT=22 # long\n"), "a||0");
  EXPECT_EQ(read("\xef\xbb\xbf" + text), "|a#1|1");
  EXPECT_TRUE(warned("line 1, is not NAME=value"));
  EXPECT_EQ(read("export NCCL_IB_HCA=a\nNCCL_IB_HCA = b\n THESEUS_JOB_ID=c\n"), "||3");
  EXPECT_EQ(read("# old Mac\rNCCL_IB_HCA=a\r"), "||1");
  std::string wide = "\xff\xfe";
  for (const char c : text) wide += {c, '\0'};
  EXPECT_EQ(read(wide), "||1");
  EXPECT_TRUE(warned("UTF-16"));
  const std::string secret = "THESEUS_JOIN_SECRET=hunter2";
  for (const char c : "\n" + secret) wide += {c, '\0'};
  for (const std::string& unread : {"export " + secret, wide, "NCCL_SOCKET_FAMILY=AF_INET\r" + secret + "\r"}) {
    read(unread);
    EXPECT_FALSE(CommSettings::take().status().ok());
    EXPECT_FALSE(warned("hunter2"));
  }
  unlink(path.c_str());
  set("NCCL_CONF_FILE", "/dev/zero");
  EXPECT_TRUE(warned("limit of 1 MiB"));
}

TEST_F(Settings, EveryRowIsDocumentedOnce) {
  std::set<std::string> seen;
  for (const auto& setting : describe_settings()) {
    EXPECT_TRUE(seen.insert(setting.name).second) << setting.name;
    EXPECT_GT(setting.documentation.size(), 10u) << setting.name;
  }
  EXPECT_GT(seen.size(), 20u);
}

TEST_F(Settings, DurationsSizesAndPathsAreReadAsPeopleWriteThem) {
  for (const char* text : {"5400", "5400s", "90m", "90 min", "1.5H", "1h30m", "01:30:00", "\"90m\"", "5.4e6ms"}) {
    set("THESEUS_TIMEOUT", text);
    EXPECT_EQ(described("THESEUS_TIMEOUT").value, "5400") << text;
  }
  set("THESEUS_INIT_TIMEOUT", "never");
  EXPECT_EQ(settings::init_timeout(), 1e9);
  set("THESEUS_NCCL_CHUNK_BYTES", "1.5 MiB");
  EXPECT_EQ(settings::nccl_chunk_bytes(), 3 << 19);
  for (const auto& [given, meant] : {std::pair("0", "off"), {"yes", ""}, {"./0", "./0"}, {"~/a", "/nonexistent/a"}}) {
    set("THESEUS_RECORD_DIR", given);
    EXPECT_EQ(settings::record_dir(), meant);
  }
  EXPECT_EQ(settings_warnings(), std::vector<std::string>());
  set("THESEUS_STATE_DIR", "0");
  EXPECT_TRUE(warned("not a path"));
}

TEST_F(Settings, WhatWouldDropAPromiseIsAnError) {
  for (const auto& [name, value] : {std::pair("THESEUS_DETERMINISTIC", "trees"),
                                    {"THESEUS_TIMEOUT", "1:30"},
                                    {"THESEUS_TIMEOUT", "1h30"},
                                    {"THESEUS_HEARTBEAT_TIMEOUT", "1ms"},
                                    {"THESEUS_DETERMINSTIC", "1"},
                                    {"THESUS_TIMEOUT", "5"},
                                    {"THESEUS_JOIN_SECERT", "hunter2"}}) {
    set(name, value);
    const std::string message = CommSettings::take().status().message();
    EXPECT_TRUE(message.starts_with(name)) << name << ": " << message;
    EXPECT_EQ(message.find("hunter2"), std::string::npos);
    unsetenv(name);
    EXPECT_TRUE(CommSettings::take().status().ok());
  }
  set("THESEUS_SLOTS", "many");
  EXPECT_TRUE(CommSettings::take().status().ok());
}

TEST(Rates, UnitsOfBitsAndBytes) {
  EXPECT_EQ(parse_rate("200Mbit").value(), 25e6);
  EXPECT_EQ(parse_rate("1Gbit").value(), 125e6);
  EXPECT_EQ(parse_rate("25MB").value(), 25e6);
  EXPECT_EQ(parse_rate("1.5 GB/s").value(), 1.5e9);
  EXPECT_EQ(parse_rate("4096").value(), 4096);
  EXPECT_EQ(parse_rate("0").value(), 0);
  for (const char* bad : {"", "Mbit", "-1", "1 furlong", "inf"}) EXPECT_FALSE(parse_rate(bad).ok()) << bad;
}

TEST(Sizes, UnitsOf1024) {
  EXPECT_EQ(parse_size("64K").value(), 65536);
  EXPECT_EQ(parse_size("1MB").value(), 1 << 20);
  EXPECT_EQ(parse_size("0x1000").value(), 4096);
  EXPECT_EQ(parse_size("0").value(), 0);
  for (const char* bad : {"", "K", "-1", "1T", "9223372036854775807K", "0x"}) EXPECT_FALSE(parse_size(bad).ok()) << bad;
}

}  // namespace
}  // namespace theseus
