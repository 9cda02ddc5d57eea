#include "select/expression/expression.h"

#include <algorithm>
#include <utility>

#include "select/expression/bytecode.h"
#include "select/expression/lexer.h"
#include "select/expression/parser.h"

namespace theseus {

namespace {

bool reads(const policy::Code& code) {
  return std::any_of(code.instructions.begin(), code.instructions.end(), [](const policy::Instruction& each) {
    return each.op == policy::Op::Attribute || each.op == policy::Op::ArrayAttribute;
  });
}

// Whether the result of folded code is 0 wherever there is one. Operands precede their instruction.
bool is_always_false(const policy::Code& code) {
  std::vector<bool> is_false;
  for (const policy::Instruction& each : code.instructions) {
    switch (each.op) {
      case policy::Op::Constant: is_false.push_back(each.constant() == 0); break;
      case policy::Op::Truth: is_false.push_back(is_false[each.a]); break;
      case policy::Op::And:
      case policy::Op::Both: is_false.push_back(is_false[each.a] || is_false[each.b]); break;
      case policy::Op::Or: is_false.push_back(is_false[each.a] && is_false[each.b]); break;
      default: is_false.push_back(false);
    }
  }
  return is_false.back();
}

}  // namespace

bool never_holds(std::string_view usable, int ranks, int hosts, int rails) {
  Result<policy::Parsed> parsed = policy::parse(usable);
  if (!parsed.ok()) return false;
  // Attributes are not folded, so they can all count as numbers.
  const size_t names = parsed->names.size();
  if (!policy::assign_types(parsed->code, std::vector<uint32_t>(names, 1), std::vector<uint32_t>(names, 0)).ok()) {
    return false;
  }
  policy::Givens givens;
  givens.fields = {{policy::Field::Ranks, ranks}, {policy::Field::Hosts, hosts}, {policy::Field::Rails, rails}};
  return is_always_false(policy::fold(parsed->code, givens));
}

uint32_t length_of(const Attribute& attribute) {
  if (!attribute.values.empty()) return static_cast<uint32_t>(attribute.values.size());
  return std::max<uint32_t>(attribute.definition.length, 1);
}

Result<Expression> Expression::parse(std::string_view text) {
  auto parsed = policy::parse(text);
  THESEUS_TRY(parsed.status());
  Expression expression;
  expression.attributes_ = std::move(parsed->names);
  if (expression.attributes_.empty()) {
    THESEUS_TRY(policy::assign_types(parsed->code, {}, {}));
    expression.code_ = std::make_shared<const policy::Code>(std::move(parsed->code));
    expression.parsed_ = expression.code_;
  } else {
    expression.parsed_ = std::make_shared<const policy::Code>(std::move(parsed->code));
  }
  return expression;
}

Status Expression::bind(const std::vector<Attribute>& attributes) {
  if (attributes_.empty()) return {};
  std::vector<uint32_t> ids, lengths;
  for (const std::string& name : attributes_) {
    const auto found = std::find_if(attributes.begin(), attributes.end(),
                                    [&name](const Attribute& each) { return each.definition.name == name; });
    if (found == attributes.end()) {
      return Status::argument("policy: there is no attribute '" + name +
                              "', and a request has no such field; define it first");
    }
    ids.push_back(found->id);
    lengths.push_back(length_of(*found));
  }
  policy::Code code = *parsed_;
  THESEUS_TRY(policy::assign_types(code, lengths, ids));
  code_ = std::make_shared<const policy::Code>(std::move(code));
  ids_ = std::move(ids);
  return {};
}

Result<double> Expression::evaluate(const PolicyRequest& request, AttributeValues& values) const {
  if (code_ == nullptr) return Status::internal("policy: evaluated before its attributes were looked up");
  const policy::Outcome outcome = policy::run(*code_, policy::fields_of(request), values);
  if (outcome.fault == policy::Fault::None) return outcome.value;
  return policy::fault_at(outcome.column, policy::describe(outcome.fault));
}

Expression Expression::folded(AttributeValues& values, const std::vector<bool>& fixed) const {
  Expression expression = *this;
  if (code_ == nullptr) return expression;
  policy::Givens givens;
  givens.values = &values;
  givens.fixed = &fixed;
  expression.code_ = std::make_shared<const policy::Code>(policy::fold(*code_, givens));
  return expression;
}

bool Expression::reads_attributes() const { return code_ == nullptr ? !attributes_.empty() : reads(*code_); }

}  // namespace theseus
