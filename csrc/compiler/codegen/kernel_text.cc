#include "compiler/codegen/kernel_text.h"

#include <algorithm>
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

// The arguments of device::Moves behind the first two, without what the kernel does not look at.
std::string form_of(const device::Move& move, const PlanKernel& kernel) {
  const bool lines = kernel.protocol == device::Protocol::LL;
  std::string text;
  for (const int value : {+move.sources, +move.keeps, +move.sends, lines || move.sources == 1 ? +move.local : 0,
                          kernel.scales ? +move.input : 0, lines ? 0 : static_cast<int>(move.lent)}) {
    text += ", " + std::to_string(value);
  }
  return text;
}

// Calls `use(first, count, form)` for each run of equal forms.
void for_each_run(const std::vector<std::string>& forms, const auto& use) {
  for (size_t first = 0, end = 0; first < forms.size(); first = end) {
    while (end < forms.size() && forms[end] == forms[first]) ++end;
    use(first, std::to_string(end - first), forms[first]);
  }
}

// A device::Straight. Empty for a program that it cannot run, or that would take too long to compile.
std::string straight_code_of(const FlatProgram& program, const PlanKernel& kernel) {
  constexpr std::ptrdiff_t kMostTemplates = 40;
  constexpr int kWidestMove = 32;
  if (program.blocks.size() != 1 || program.blocks[0].loops.size() != 1) return "";
  const FlatBlock& block = program.blocks[0];
  const auto is_wide = [](const device::Move& move) { return std::max(move.sources, move.sends) > kWidestMove; };
  if (std::ranges::any_of(block.moves, is_wide)) return "";
  std::vector<std::string> steps;
  for (const device::Step& step : block.steps) {
    const auto moves = std::span(block.moves).subspan(step.first_move, step.moves);
    std::vector<std::string> forms;
    for (const device::Move& move : moves) forms.push_back(form_of(move, kernel));
    std::string& text = steps.emplace_back(", " + std::to_string(step.operands));
    for_each_run(forms, [&](size_t first, const std::string& count, const std::string& form) {
      text.append(", Moves<").append(std::to_string(moves[first].first)).append(", " + count).append(form + ">");
    });
  }
  std::string text;
  for_each_run(steps, [&](size_t first, const std::string& count, const std::string& form) {
    text += (text.empty() ? "Steps<" : ", Steps<") + std::to_string(block.steps[first].first_operand) + ", " + count +
            form + ">";
  });
  return std::ranges::count(text, '<') > kMostTemplates ? "" : "Straight<" + text + ">";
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
  std::string code = kernel.regular && !converts ? straight_code_of(program, kernel) : "";
  if (code.empty()) code = "Widths<" + (converts ? "0" : widths_of(program)) + ">";
  return std::string("FixedArithmetic<Type::") + kTypeNames[static_cast<int>(kernel.type)] +
         ", Reduction::" + kReductionNames[static_cast<int>(kernel.op)] + (kernel.scales ? ", true" : ", false") +
         ">, FixedProtocol<Protocol::" + (kernel.protocol == device::Protocol::LL ? "LL" : "Simple") + ">, " + code;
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
