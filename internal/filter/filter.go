// Package filter selects records with an expression in the Common Expression Language (CEL), such as
// `value.total > 100`. The HTTP API and "zue-client consume" share it, so that both find the same records.
// docs/reference/filters.md describes the variables and the limits.
//
// Any user who may read a topic can make the server run an expression, so compiling and evaluating are both bounded in
// time and memory. cost.go explains how.
package filter

import (
	"cmp"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"sync"
	"unicode"

	"cel.dev/cel-go/checker"
	"cel.dev/cel-go/common"
	"cel.dev/cel-go/common/ast"
	"cel.dev/cel-go/common/containers"
	"cel.dev/cel-go/common/decls"
	"cel.dev/cel-go/common/stdlib"
	"cel.dev/cel-go/common/types"
	"cel.dev/cel-go/interpreter"
	"cel.dev/cel-go/parser"

	"github.com/zue-log/zue/internal/recordtext"
)

const (
	// MaxBytes is the length of the longest expression.
	MaxBytes = 2 << 10
	// maxDepth limits the nesting of an expression, because the time to check its types grows steeply with the depth.
	maxDepth = 32
	// memoryPerByte is the memory of a compiled expression for each byte of its text, without regular expressions.
	memoryPerByte = 256
)

// environment is what all filters share. It is built from the parts of cel-go because the package cel, which usually
// does that, cannot select the Pratt parser. The default parser, ANTLR, keeps a cache that hostile input can grow.
type environment struct {
	parser    *parser.Parser
	checker   *checker.Env
	registry  *types.Registry
	functions interpreter.Dispatcher
}

// sharedEnvironment builds the environment on first use, so that programs do not pay for it when they start.
var sharedEnvironment = sync.OnceValue(func() *environment {
	e := &environment{functions: interpreter.NewDispatcher()}
	e.parser = must(parser.NewParser(
		parser.EnablePrattParser(true), parser.Macros(parser.AllMacros...), parser.MaxRecursionDepth(maxDepth)))
	e.registry = must(types.NewRegistry())
	e.checker = must(checker.NewEnv(containers.DefaultContainer, e.registry, checker.CrossTypeNumericComparisons(true)))
	err := errors.Join(e.checker.AddFunctions(stdlib.Functions()...), e.checker.AddIdents(
		decls.NewVariable("value", types.DynType),
		decls.NewVariable("key", types.DynType),
		decls.NewVariable("headers", types.NewMapType(types.StringType, types.StringType)),
		decls.NewVariable("topic", types.StringType),
		decls.NewVariable("partition", types.IntType),
		decls.NewVariable("offset", types.IntType),
		decls.NewVariable("timestamp", types.TimestampType),
	))
	for _, function := range stdlib.Functions() {
		err = errors.Join(err, e.functions.Add(must(function.Bindings())...))
	}
	return must(e, err)
})

// must panics on an error that only a mistake in the declarations of the environment can cause.
func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// Filter is a compiled expression. It must not be used concurrently.
type Filter struct {
	// Failures counts the records on which the expression has failed, for example because a field was missing.
	// FirstFailure is the message for the first of them, such as "no such key: totl".
	Failures     int
	FirstFailure string
	// Steps is the work for the last record, in the unit of the limit in docs/reference/filters.md.
	Steps int

	program    interpreter.InterpretableV2
	key, value *field // nil: the expression does not use the variable
	memory     int
	current    evaluation
}

// Compile compiles an expression. An error is one line with the position and the cause of the first mistake.
func Compile(text string) (*Filter, error) {
	if len(text) > MaxBytes {
		return nil, fmt.Errorf("has %d bytes: must have at most %d", len(text), MaxBytes)
	}
	if strings.TrimSpace(text) == "" {
		return nil, errors.New("is empty: write a condition such as value.total > 100")
	}
	env := sharedEnvironment()
	source := common.NewTextSource(text)
	tree, mistakes := env.parser.Parse(source)
	if all := mistakes.GetErrors(); len(all) > 0 {
		return nil, errorAt(all[0].Location, explainSyntax(all[0].Message, text))
	}
	hideElementTypes(tree)
	tree, mistakes = checker.Check(tree, source, env.checker)
	if all := mistakes.GetErrors(); len(all) > 0 {
		return nil, errorAt(all[0].Location, explainUnknownName(all[0].Message, text))
	}
	if result := tree.GetType(tree.Expr().ID()); result.Kind() != types.BoolKind && result.Kind() != types.DynKind {
		return nil, notCondition(result.TypeName())
	}

	f := &Filter{}
	f.key = fieldsOf(tree, "key", &f.current)
	f.value = fieldsOf(tree, "value", &f.current)
	charges, err := insertCharges(tree, &f.current.budget)
	if err != nil {
		return nil, err
	}
	f.memory = memoryPerByte*len(text) + memoryPerInstruction*charges.instructions
	f.program, err = env.plan(tree, charges)
	if err != nil {
		return nil, errors.New(oneLine(err.Error()))
	}
	return f, nil
}

// plan turns a rewritten expression into a program. It evaluates constants, so that a mistake such as
// timestamp("yesterday") is reported before any record is read.
func (env *environment) plan(tree *ast.AST, charges *charger) (program interpreter.InterpretableV2, err error) {
	defer recoverAsError(&err)
	scope := containers.DefaultContainer
	attributes := interpreter.NewAttributeFactory(scope, env.registry, env.registry)
	planner := interpreter.NewInterpreter(env.functions, scope, env.registry, env.registry, attributes)
	return planner.NewInterpretable(tree, interpreter.CustomDecoratorV2(charges.bind), interpreter.Optimize())
}

// recoverAsError, when deferred, turns a panic into an error. [budget.abort] panics, and so does cel-go when it
// evaluates some expressions, such as a map with bytes as a key.
func recoverAsError(err *error) {
	if cause := recover(); cause != nil {
		*err = fmt.Errorf("%v", cause)
	}
}

// errorAt returns an error for a mistake at a position in the expression.
func errorAt(at common.Location, message string) error {
	message = oneLine(strings.TrimPrefix(message, "Syntax error: "))
	switch {
	case at.Line() < 1: // the mistake has no position
		return errors.New(message)
	case at.Line() == 1:
		return fmt.Errorf("column %d: %s", at.Column()+1, message)
	}
	return fmt.Errorf("line %d, column %d: %s", at.Line(), at.Column()+1, message)
}

// explainUnknownName rewrites the type checker's message about an unknown name in the expression text, because the
// most common mistake is to write total for value.total. It returns other messages unchanged.
func explainUnknownName(message, text string) string {
	rest, ok := strings.CutPrefix(message, "undeclared reference to '")
	if !ok {
		return message
	}
	name, _, _ := strings.Cut(rest, "'")
	if isCalled, _ := regexp.MatchString(`\b`+regexp.QuoteMeta(name)+`\s*\(`, text); isCalled {
		return fmt.Sprintf("unknown function %q", name)
	}
	return fmt.Sprintf("unknown name %q: the variables are value, key, headers, topic, partition, offset and "+
		"timestamp; write value.%s for a field of the value, or %[1]q for a string", name, name)
}

// explainSyntax adds a hint to a syntax error if the expression seems to use the operators of SQL or jq.
func explainSyntax(message, text string) string {
	if foreign, _ := regexp.MatchString(`(?i)\s(and|or|not|=)\s`, text); foreign {
		return message + ": the operators are &&, ||, ! and =="
	}
	return message
}

// notCondition returns the error for an expression whose result has another type than bool.
func notCondition(typeName string) error {
	return fmt.Errorf("the result has the type %s: must be true or false, as in value.total > 100", typeName)
}

// oneLine makes a message safe to show. Messages can quote a record, which may be long, and need not be text.
func oneLine(message string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsControl(r) {
			return ' '
		}
		return r
	}, fmt.Sprintf("%.300s", message))
}

// UsesKey reports whether the caller must decode keys for [Filter.Matches]. f may be nil.
func (f *Filter) UsesKey() bool { return f != nil && f.key != nil }

// UsesValue reports whether the caller must decode values for [Filter.Matches]. f may be nil.
func (f *Filter) UsesValue() bool { return f != nil && f.value != nil }

// Memory returns an estimate of the bytes that f occupies between evaluations.
func (f *Filter) Memory() int { return f.memory }

// Matches reports whether the expression is true for r. A record on which the expression fails does not match, and is
// counted in f.Failures. An error means that the result is unknown, so the caller must not skip the record. The error
// wraps [ErrLimit] or an error of the meter, and names the record.
//
// meter may be nil. Otherwise, the caller should release the memory that Matches has taken from it.
func (f *Filter) Matches(r *recordtext.Record, meter Meter) (bool, error) {
	e := &f.current
	*e = evaluation{record: r, keyField: f.key, valueField: f.value, budget: budget{meter: meter}}
	defer func() { // a waiting stream must not keep the record in memory
		*e = evaluation{}
		f.key.forget()
		f.value.forget()
	}()
	matches, failure := e.run(f.program)
	f.Steps = min(e.cost, maxCost)
	if e.aborted != nil {
		return false, fmt.Errorf("cannot filter the record at offset %d of %s/%d: %w",
			r.Offset, r.Topic, r.Partition, e.aborted)
	}
	if failure == nil {
		return matches, nil
	}
	if f.Failures == 0 {
		// If the schema was not available, that explains more than the missing field that follows from it.
		f.FirstFailure = oneLine(cmp.Or(e.decodeErr, failure).Error())
	}
	f.Failures++
	return false, nil
}

// run evaluates the program on e.record. Its results mean nothing if e.aborted is set afterwards.
func (e *evaluation) run(program interpreter.InterpretableV2) (matches bool, failure error) {
	defer recoverAsError(&failure)
	switch result := program.Eval(e).(type) {
	case types.Bool:
		return bool(result), nil
	case *types.Err:
		return false, result
	default:
		return false, notCondition(result.Type().TypeName())
	}
}
