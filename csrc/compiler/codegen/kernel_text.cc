#include "compiler/codegen/kernel_text.h"

#include <functional>
#include <set>
#include <span>

#include "base/embedded.h"

namespace theseus {

std::span<const EmbeddedText> embedded_kernels();

namespace {

// Enough warps to keep a multiprocessor's share of the memory busy, as ResCCL has it; registers allow no more.
constexpr uint32_t kThreads = 512;

const char* const kTypeNames[kDataTypes] = {"Int8",    "Uint8",   "Int32",   "Uint32",   "Int64",      "Uint64",
                                            "Float16", "Float32", "Float64", "Bfloat16", "Float8e4m3", "Float8e5m2"};
const char* const kReductionNames[] = {"Sum", "Prod", "Max", "Min"};

KernelText text_with(const char* kernel, std::string name, std::string text) {
  KernelText result;
  result.kernel = kernel;
  result.name = std::move(name);
  result.text = std::move(text);
  for (const EmbeddedText& header : embedded_kernels()) result.headers.emplace_back(header.name, header.text);
  result.threads = kThreads;
  return result;
}

// The arguments of device::Widths: a loop for each width that the program has, or else one for any.
std::string widths_of(const FlatProgram& program) {
  std::set<int, std::greater<>> widths;
  for (const FlatBlock& block : program.blocks) {
    for (const device::Step& step : block.steps) {
      if (step.moves > 0) widths.insert(step.sources <= device::kMaxUnrolledSources ? step.sources : 0);
    }
  }
  std::string text;
  for (const int width : widths) text += (text.empty() ? "" : ", ") + std::to_string(width);
  return text.empty() ? "0" : text;
}

}  // namespace

KernelText interpreter_text() {
  return text_with("theseus_interpret", "interpret.cu",
                   "#include \"kernels/interpret.cuh\"\n"
                   "using namespace theseus::device;\n"
                   "THESEUS_KERNEL(theseus_interpret, RequestGroup, group) {\n"
                   "  THESEUS_SHARED(Frame, frame);\n"
                   "  interpret(group, frame);\n}\n");
}

KernelText division_text() {
  return text_with("theseus_divide", "divide.cu",
                   "#include \"kernels/divide.cuh\"\n"
                   "using namespace theseus::device;\n"
                   "THESEUS_KERNEL(theseus_divide, Division, division) {\n"
                   "  divide(division);\n}\n");
}

KernelText transfer_text() {
  return text_with("theseus_transfer", "transfer.cu",
                   "#include \"kernels/transfer.cuh\"\n"
                   "using namespace theseus::device;\n"
                   "THESEUS_KERNEL(theseus_transfer, TransferRequest, request) {\n"
                   "  THESEUS_SHARED(TransferJob, job);\n"
                   "  transfer(request, job);\n}\n");
}

std::string specialisation_of(const FlatProgram& program, const PlanKernel& kernel) {
  // The arithmetic of these types is too long to be unrolled for several sources.
  const bool converts = kernel.type == DataType::Float8e4m3 || kernel.type == DataType::Float8e5m2;
  return std::string("FixedArithmetic<Type::") + kTypeNames[static_cast<int>(kernel.type)] +
         ", Reduction::" + kReductionNames[static_cast<int>(kernel.op)] + (kernel.scales ? ", true" : ", false") +
         ">, FixedProtocol<Protocol::" + (kernel.protocol == device::Protocol::LL ? "LL" : "Simple") + ">, Widths<" +
         (converts ? "0" : widths_of(program)) + ">";
}

KernelText plan_text(const std::string& specialisation) {
  return text_with("theseus_plan", "plan.cu",
                   "#include \"kernels/interpret.cuh\"\n"
                   "using namespace theseus::device;\n"
                   "THESEUS_KERNEL(theseus_plan, Request, request) {\n"
                   "  THESEUS_SHARED(Frame, frame);\n"
                   "  Runner<" +
                       specialisation + ">::run(request, frame, false);\n}\n");
}

}  // namespace theseus
