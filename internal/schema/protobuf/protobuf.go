// Package protobuf implements Protocol Buffers for the schema registry. docs/reference/schemas-protobuf.md describes
// its behaviour.
//
// A file is parsed by protocompile and validated by protodesc. The package resolves names itself, because the linker of
// protocompile refuses files that Confluent accepts, and takes exponential time for some public imports. A file that
// arrives as a descriptor is first printed as text, so that both forms take the same path.
//
// Records are converted directly between JSON and the wire format, because a dynamicpb message for each record would
// make that several times as slow. TestAgainstLibrary compares the results with those of protojson.
package protobuf

import (
	"encoding/base64"
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/zue-log/zue/internal/schema/format"
)

// rootPath is the file name of the schema itself. Confluent's registry and its Python client use the same name.
const rootPath = "default"

// schema implements [format.Schema].
type schema struct {
	canonical  string
	normalized string
	root       protoreflect.FileDescriptor
	symbols    *symbols
	types      *types
	exported   []protoreflect.MessageDescriptor // the top-level messages of root and of its public imports
}

// Parse parses a schema. Each text of source is either a .proto file or a FileDescriptorProto in base64.
func Parse(source format.Source) (format.Schema, error) {
	root, canonical, err := compile(source)
	if err != nil {
		return nil, err
	}
	normalized, err := root.print(true)
	if err != nil {
		return nil, err
	}
	// The registry may store either text, and must then be able to parse it again.
	if source.Bytes()-len(source.Text)+max(len(canonical), len(normalized)) > format.MaxSchemaBytes {
		return nil, errTextTooLong
	}
	if _, err := countTokens(normalized, maxTokens-root.importedTokens); err != nil {
		return nil, fmt.Errorf("after normalization: %w", err)
	}
	return &schema{
		canonical: canonical, normalized: normalized,
		root: root.linked, symbols: root.symbols, types: &types{symbols: root.symbols}, exported: root.exportedMessages(),
	}, nil
}

// Serialized returns the schema as a FileDescriptorProto in base64, which clients request with ?format=serialized.
func Serialized(source format.Source) (string, error) {
	root, _, err := compile(source)
	if err != nil {
		return "", err
	}
	root.repairImports()
	root.work = 0 // compile has walked the file within the limit, and this last walk must not stop early
	root.repairDeclarations(root.proto)
	data, err := proto.MarshalOptions{Deterministic: true, AllowPartial: true}.Marshal(root.proto)
	return base64.StdEncoding.EncodeToString(data), err
}

// Canonical implements [format.Schema].
func (s *schema) Canonical() string { return s.canonical }

// Normalized implements [format.Schema].
func (s *schema) Normalized() string { return s.normalized }

// errLibraryPanic stands for a panic in protocompile or protodesc, which were not written for hostile input.
var errLibraryPanic = errors.New("the schema is malformed")

// compile returns the linked file of source.Text, with its options interpreted, and its canonical text.
func compile(source format.Source) (root *file, canonical string, err error) {
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("%w: %v", errLibraryPanic, cause)
		}
	}()
	builtin, err := builtins()
	if err != nil {
		return nil, "", err
	}
	c := newCompiler(builtin)
	for _, imported := range source.Imports {
		if isStandardFile(imported.Name) {
			continue
		}
		if err := c.addImport(imported.Name, imported.Text); err != nil {
			return nil, "", fmt.Errorf("import %q: %w", imported.Name, err)
		}
	}
	root, err = c.load(rootPath, source.Text)
	if err != nil {
		return nil, "", err
	}
	canonical, err = root.print(false)
	if err != nil {
		return nil, "", err
	}
	// Printing reorders declarations. The schema must behave the same here as on a node that parses the stored text.
	if canonical != root.text {
		root, err = c.loadText(rootPath, canonical)
		if err != nil {
			return nil, "", err
		}
	}
	root.interpretOptions(root.proto, true)
	return root, canonical, root.checkWork()
}
