// The parts of the transport that the host's agent and the demo use: flow pages, and the speed of virtual NICs.
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include <algorithm>
#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "bindings/errors.h"
#include "bindings/module.h"
#include "transport/rail/flow_page.h"
#include "transport/rail/pacing.h"

namespace py = pybind11;
using pybind11::literals::operator""_a;

namespace theseus::bindings {

namespace {

py::dict row_of(const FlowSnapshot& flow) {
  py::dict row;
  row["identity"] = flow.identity;
  row["host"] = flow.host;
  row["rail"] = flow.rail;
  row["peer_nic"] = flow.peer_nic;
  row["bytes"] = flow.bytes;
  row["acknowledged"] = flow.acknowledged;
  row["messages"] = flow.messages;
  row["backlogged_ns"] = flow.backlogged_ns;
  row["backlogged_bytes"] = flow.backlogged_bytes;
  row["backlogged_ports"] = flow.backlogged_ports;
  row["suspect"] = flow.suspect;
  row["rescued_messages"] = flow.rescued_messages;
  row["rescued_bytes"] = flow.rescued_bytes;
  return row;
}

py::dict priorities_of(const FlowPageReader& page) {
  const JobLevel level = page.job_level();
  py::dict found("level"_a = level.level, "levels"_a = level.levels, "hermod"_a = page.has_coflows());
  if (const CoflowGain gain = page.coflow_gain(); gain.rounds > 0) {
    found["hermod_gain"] = py::dict("ratio"_a = gain.ratio / 1000.0, "low"_a = gain.low / 1000.0,
                                    "high"_a = gain.high / 1000.0, "rounds"_a = gain.rounds);
  }
  return found;
}

py::list rows_of(const FlowPageReader& page) {
  py::list rows;
  const FlowPageReader::Contents contents = page.read();
  for (const FlowSnapshot& flow : contents.flows) {
    const py::dict row = row_of(flow);
    const auto rail = static_cast<size_t>(flow.rail);
    row["nic"] = rail < contents.rails.size() ? contents.rails[rail].nic : 0;
    row["detour_gains"] = flow.detour_gains;
    rows.append(row);
  }
  return rows;
}

py::bytes counters_of(const FlowPageReader& page) {
  const std::vector<uint64_t> values = page.counters();
  return {reinterpret_cast<const char*>(values.data()), values.size() * sizeof(uint64_t)};
}

py::dict head_of(const FlowPageReader& page) {
  const FlowPageReader::Contents contents = page.read();
  py::dict head;
  head["pid"] = contents.pid;
  head["identity"] = contents.identity;
  head["host"] = contents.host;
  py::list rates, nics;
  for (const RailDescription& rail : contents.rails) {
    if (!rail.backup) rates.append(rail.rate);
    nics.append(py::dict("id"_a = rail.nic, "name"_a = rail.name, "address"_a = rail.address, "rate"_a = rail.rate,
                         "backup"_a = rail.backup, "place"_a = rail.place));
  }
  head["rates"] = rates;
  head["nics"] = nics;
  return head;
}

Direction direction_named(const std::string& name) {
  if (name == "both") return Direction::Both;
  if (name == "egress") return Direction::Egress;
  if (name == "ingress") return Direction::Ingress;
  throw StatusError(Status::argument("direction is 'both', 'egress' or 'ingress', not '" + name + "'"));
}

// A bucket reads 0 as "no limit", so a dead NIC gets one byte a second.
uint64_t bucket_rate(const py::object& rate) {
  if (rate.is_none()) return 0;
  const auto value = rate.cast<double>();
  if (!(value >= 0) || value > 1e15) {
    throw StatusError(Status::argument("the speed of a NIC must be 0 or more bytes per second, or None for no limit"));
  }
  return static_cast<uint64_t>(std::max(value, 1.0));
}

void set_nic_rate(const std::string& host, int rail, const py::object& rate, const std::string& direction) {
  const Direction which = direction_named(direction);
  const uint64_t bytes_per_second = bucket_rate(rate);
  Status status;
  {
    const py::gil_scoped_release unlocked;
    status = Pacing::set_rate_of(host, rail, bytes_per_second, which);
  }
  check(status);
}

uint64_t nic_rate(const std::string& host, int rail, bool incoming) {
  const auto ask = [&] {
    const py::gil_scoped_release unlocked;
    return Pacing::rate_of(host, rail, incoming ? Direction::Ingress : Direction::Egress);
  };
  return take(ask());
}

}  // namespace

void bind_flows(py::module_& module) {
  py::class_<FlowPageReader>(module, "FlowPage")
      .def(py::init([](int fd) { return std::make_unique<FlowPageReader>(take(FlowPageReader::open(fd))); }),
           py::arg("fd"))
      .def("head", &head_of)
      .def("counters", &counters_of)
      .def("priorities", &priorities_of)
      .def("read", &rows_of);
  module.def("flow_page_fd", &flow_page_fd);
  module.def("nic_rate", &nic_rate, py::arg("host"), py::arg("rail"), py::arg("incoming"));
  module.def("set_nic_rate", &set_nic_rate, py::arg("host"), py::arg("rail"), py::arg("rate"),
             py::arg("direction") = "both");
}

}  // namespace theseus::bindings
