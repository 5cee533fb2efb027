package protobuf

import (
	"encoding/base64"
	"errors"
	"fmt"
	"slices"
	"strings"
	"text/scanner"

	"github.com/bufbuild/protocompile/ast"
	"github.com/bufbuild/protocompile/parser"
	"github.com/bufbuild/protocompile/reporter"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	pb "google.golang.org/protobuf/types/descriptorpb"

	"github.com/zue-log/zue/internal/schema/format"
)

const (
	// maxTokens limits the words, punctuation marks and comments of a schema with its imports. The parser's memory
	// depends on their number rather than on the length of the text.
	maxTokens = 100_000
	// slowFloatTokens is added for a number that may take a thousand times longer to parse than others.
	slowFloatTokens = 50
	// maxNameBytes limits an identifier and the package's name, which are copied into each full name below them.
	maxNameBytes = 255
	// maxWork limits the bytes that are allocated for declarations, their full names, and copies of options.
	maxWork = 32 << 20
	// declarationWork is charged for each declaration, and once more for a message or an enum.
	declarationWork = 1 << 10
	// maxOneofFields is needed because dynamicpb visits all fields of a oneof whenever it sets one.
	maxOneofFields = 1000
	// maxImportStatements leaves space for the built-in files.
	maxImportStatements = format.MaxImports + 50
)

var errEditions = errors.New(`editions are not supported: use syntax = "proto3" or "proto2"`)

// compiler holds the imports that have been loaded, and their share of the limits.
type compiler struct {
	imported       *symbols
	importedTokens int
	importedWork   int
}

// file is one .proto file during compilation.
type file struct {
	*compiler
	text   string
	tokens int
	work   int
	proto  *pb.FileDescriptorProto
	// reserved has the operands of the reserved statements of each message and enum, grouped as they were written.
	reserved map[proto.Message][]string
	// misusesReserved is set if the parser has reported one of reservedErrors.
	misusesReserved bool

	// The remaining fields are set by link.
	linked   protoreflect.FileDescriptor
	symbols  *symbols                 // of this file, with the imports as their parent
	types    map[string]proto.Message // this file's messages and enums, by full name
	spelling map[*string]string       // how each type name in proto was written before it was resolved
	visible  map[string]bool          // the paths of the files whose names protoc would let this file use
	used     map[string]bool          // the paths of the files whose types this file does use
}

func newCompiler(builtin *symbols) *compiler {
	return &compiler{imported: newSymbols(builtin)}
}

func (c *compiler) addImport(path, text string) error {
	f, err := c.load(path, text)
	if err != nil {
		return err
	}
	c.importedTokens += f.tokens
	c.importedWork += f.work
	c.imported.addFile(f.linked)
	for _, index := range f.proto.PublicDependency {
		c.imported.public[path] = append(c.imported.public[path], f.proto.Dependency[index])
	}
	return nil
}

// IsDescriptor reports whether the text of a schema is a FileDescriptorProto in base64, and not a .proto file.
func IsDescriptor(text string) bool { return descriptorBytes(text) != nil }

// descriptorBytes decodes a descriptor, or returns nil for a .proto file. A declaration contains ";" or "{", so it is
// never valid base64.
func descriptorBytes(text string) []byte {
	data, err := base64.RawStdEncoding.DecodeString(strings.TrimRight(text, "=\r\n "))
	if err != nil || len(data) == 0 || strings.HasPrefix(text, "//") {
		return nil
	}
	return data
}

// load parses and links a file in either form.
func (c *compiler) load(path, text string) (*file, error) {
	data := descriptorBytes(text)
	if data == nil {
		return c.loadText(path, text)
	}
	text, err := c.descriptorToText(path, data)
	if err != nil {
		return nil, fmt.Errorf("neither a .proto file nor a valid FileDescriptorProto in base64: %w", err)
	}
	return c.loadText(path, text)
}

func (c *compiler) descriptorToText(path string, data []byte) (string, error) {
	f := &file{compiler: c, symbols: c.imported}
	// The second pass reads the custom options that the file declares itself.
	for range 2 {
		f.proto = &pb.FileDescriptorProto{}
		f.work = 0
		check := wireCheck{types: &types{symbols: f.symbols}, isDescriptor: true}
		if err := check.message(check.types.message(f.proto.ProtoReflect().Descriptor()), data, 1); err != nil {
			return "", err
		}
		options := proto.UnmarshalOptions{Resolver: f.symbols, DiscardUnknown: true, AllowPartial: true}
		if err := options.Unmarshal(data, f.proto); err != nil {
			return "", err
		}
		if f.proto.GetSyntax() == "editions" {
			return "", errEditions
		}
		if len(f.proto.Dependency) > maxImportStatements {
			return "", fmt.Errorf("more than %d imports", maxImportStatements)
		}
		f.proto.Name = &path
		f.proto.SourceCodeInfo = nil
		f.walk(f.proto, func(_ string, element proto.Message) { setWrittenOptions(element, nil) })
		if err := f.link(); err != nil {
			return "", err
		}
	}
	return f.print(false)
}

func (c *compiler) loadText(path, text string) (*file, error) {
	tokens, err := countTokens(text, maxTokens-c.importedTokens)
	if err != nil {
		return nil, err
	}
	f := &file{compiler: c, text: text, tokens: tokens, reserved: map[proto.Message][]string{}}
	if err := f.parse(path); err != nil {
		return nil, err
	}
	return f, f.link()
}

// countTokens checks the limits that must hold before the parser sees a text. Go's tokens are close enough to
// Protobuf's for that, and syntax errors are left to the parser.
func countTokens(text string, limit int) (int, error) {
	var s scanner.Scanner
	s.Init(strings.NewReader(text))
	s.Mode = scanner.GoTokens &^ (scanner.SkipComments | scanner.ScanRawStrings)
	s.Error = func(*scanner.Scanner, string) {}
	count, depth := 0, 0
	for token := s.Scan(); token != scanner.EOF; token = s.Scan() {
		count++
		switch token {
		case scanner.Float:
			if isSlowFloat(s.TokenText()) {
				count += slowFloatTokens
			}
		case '{', '[', '<':
			depth++
		case '}', ']', '>':
			depth = max(depth-1, 0)
		}
		switch {
		case depth > format.MaxDepth:
			return 0, fmt.Errorf("line %d: brackets are nested more than %d deep", s.Line, format.MaxDepth)
		case count > limit:
			return 0, fmt.Errorf("the schema and its imports have more than %d tokens", maxTokens)
		case token == scanner.Ident && s.Pos().Offset-s.Offset > maxNameBytes:
			return 0, fmt.Errorf("line %d: a name is longer than %d bytes", s.Line, maxNameBytes)
		}
	}
	return count, nil
}

// toleratedErrors identifies the errors of protocompile that Confluent does not raise, and that leave the meaning of
// records clear. See also repairDeclarations.
var toleratedErrors = []string{
	"map_entry option should not be set", "was already imported", "allow_alias is true but", "use allow_alias option",
	"requires that first value of enum",
}

// reservedErrors are tolerated too, but the reserved statements must then be hidden from Protobuf's runtimes.
var reservedErrors = []string{"is using a reserved name", "which is in reserved range", "reserved ranges overlap"}

func (f *file) reportError(err reporter.ErrorWithPos) error {
	reason := err.Unwrap().Error()
	matches := func(part string) bool { return strings.Contains(reason, part) }
	if slices.ContainsFunc(reservedErrors, matches) {
		f.misusesReserved = true
		return nil
	}
	if slices.ContainsFunc(toleratedErrors, matches) {
		return nil
	}
	position := err.GetPosition()
	return fmt.Errorf("line %d, column %d: %.1000s", position.Line, position.Col, reason)
}

// parse sets f.proto, and copies what the canonical text needs from the syntax tree, which is too large to keep.
func (f *file) parse(path string) error {
	handler := reporter.NewHandler(reporter.NewReporter(f.reportError, nil))
	tree, err := parser.Parse(path, strings.NewReader(f.text), handler)
	if err != nil {
		return err
	}
	if err := f.checkTree(tree); err != nil {
		return err
	}
	result, err := parser.ResultFromAST(tree, true, handler)
	if err != nil && !errors.Is(err, reporter.ErrInvalidSource) { // which means that all errors were tolerated
		return err
	}
	f.proto = result.FileDescriptorProto()
	if tree.Syntax != nil {
		f.proto.Syntax = new(tree.Syntax.Syntax.AsString())
	}
	f.walk(f.proto, func(_ string, element proto.Message) {
		for _, option := range writtenOptions(element) {
			option.AggregateValue = new(writtenValue(tree, result.OptionNode(option).GetValue()))
		}
		switch element := element.(type) {
		case *pb.FieldDescriptorProto:
			element.JsonName = nil // the parser has filled in the default
		case *pb.EnumDescriptorProto:
			f.keepReserved(element, result.Node(element))
		case *pb.DescriptorProto:
			f.keepReserved(element, result.Node(element))
			// Confluent's message indexes count only message statements, so the types of maps and groups go last.
			var declared, implied []*pb.DescriptorProto
			for _, nested := range element.NestedType {
				if _, ok := result.Node(nested).(*ast.MessageNode); ok {
					declared = append(declared, nested)
				} else {
					implied = append(implied, nested)
				}
			}
			element.NestedType = append(declared, implied...)
		}
	})
	return nil
}

// checkTree refuses the files whose conversion to a descriptor would take quadratic time.
func (f *file) checkTree(tree *ast.FileNode) error {
	imports := 0
	return ast.Walk(tree, &ast.SimpleVisitor{DoVisitNode: func(node ast.Node) error {
		switch node := node.(type) {
		case *ast.EditionNode:
			return errEditions
		case *ast.PackageNode:
			if len(node.Name.AsIdentifier()) > maxNameBytes {
				return fmt.Errorf("the package's name is longer than %d bytes", maxNameBytes)
			}
		case *ast.ImportNode:
			imports++
			if imports > maxImportStatements {
				return fmt.Errorf("more than %d imports", maxImportStatements)
			}
		case *ast.ExtensionRangeNode:
			if node.Options != nil { // each range gets its own copy
				f.work += (len(node.Ranges) - 1) * len(tree.NodeInfo(node.Options).RawText()) * messageCost
			}
		}
		return f.checkWork()
	}})
}

func (f *file) keepReserved(element proto.Message, node ast.Node) {
	parent, ok := node.(ast.CompositeNode)
	if !ok {
		return
	}
	for _, child := range parent.Children() {
		statement, ok := child.(*ast.ReservedNode)
		if !ok {
			continue
		}
		var operands []string
		for _, name := range statement.Names {
			operands = append(operands, quote(name.AsString()))
		}
		highest := highestNumber(element)
		for _, numbers := range statement.Ranges {
			first, _ := numbers.StartValueAsInt32(-highest-1, highest)
			last, _ := numbers.EndValueAsInt32(-highest-1, highest)
			operands = append(operands, rangeText(first, last, highest))
		}
		f.reserved[element] = append(f.reserved[element], strings.Join(operands, ", "))
	}
}

var errTooMuchWork = errors.New("the schema is too complex: it has too many declarations, long names or shared options")

func (f *file) checkWork() error {
	if f.importedWork+f.work > maxWork {
		return errTooMuchWork
	}
	return nil
}
