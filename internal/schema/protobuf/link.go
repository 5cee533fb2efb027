package protobuf

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"unicode"

	"github.com/bufbuild/protocompile/walk"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	pb "google.golang.org/protobuf/types/descriptorpb"
)

// walk visits all elements of a file that can have options, with their full names. It stops early if checkWork fails.
func (f *file) walk(root *pb.FileDescriptorProto, visit func(name string, element proto.Message)) {
	visit(root.GetPackage(), root)
	// The only error is that of checkWork, which the callers repeat.
	_ = walk.DescriptorProtos(root, func(name protoreflect.FullName, element proto.Message) error {
		f.work += len(name)
		if err := f.checkWork(); err != nil {
			return err
		}
		visit(string(name), element)
		if message, ok := element.(*pb.DescriptorProto); ok {
			for _, numbers := range message.ExtensionRange { // the library skips them, because they have no names
				visit(string(name), numbers)
			}
		}
		return nil
	})
}

func qualify(scope, name string) string {
	if scope == "" {
		return name
	}
	return scope + "." + name
}

// link resolves the type names in f.proto, and validates the file.
func (f *file) link() error {
	if err := f.resolveTypes(); err != nil {
		return err
	}
	// The canonical text needs f.proto as it was written, so the changes for protodesc are made to a copy.
	runtime := proto.CloneOf(f.proto)
	runtime.Dependency = slices.Sorted(maps.Keys(f.used))
	runtime.PublicDependency = nil
	runtime.WeakDependency = nil
	f.symbols = newSymbols(f.imported)
	f.interpretOptions(runtime, false)
	f.repairDeclarations(runtime)
	if err := f.checkWork(); err != nil {
		return err
	}
	linked, err := protodesc.NewFile(runtime, f.imported)
	if err != nil {
		return libraryError(err)
	}
	f.linked = linked
	f.symbols.addFile(linked)
	return checkMessages(linked)
}

// libraryError removes the prefix of the Protobuf library's errors, whose space varies between builds on purpose.
func libraryError(err error) error {
	text := strings.NewReplacer("proto: ", "", "proto:\u00a0", "").Replace(err.Error())
	return fmt.Errorf("%.1000s", text)
}

func (f *file) resolveTypes() error {
	f.types = map[string]proto.Message{}
	f.spelling = map[*string]string{}
	f.used = map[string]bool{}
	f.visible = map[string]bool{f.proto.GetName(): true}
	f.addWithPublicImports(f.visible, f.proto.Dependency...)
	f.walk(f.proto, func(name string, element proto.Message) {
		f.work += declarationWork
		switch element := element.(type) {
		case *pb.FieldDescriptorProto:
			if element.GetType() == pb.FieldDescriptorProto_TYPE_DOUBLE && isSlowFloat(element.GetDefaultValue()) {
				f.work += slowFloatCost
			}
		case *pb.DescriptorProto, *pb.EnumDescriptorProto:
			f.work += declarationWork
			f.types[name] = element
		}
	})
	var err error
	f.walk(f.proto, func(name string, element proto.Message) {
		if err != nil {
			return
		}
		switch element := element.(type) {
		case *pb.MethodDescriptorProto:
			err = cmp.Or(f.resolveType(name, element.InputType), f.resolveType(name, element.OutputType))
		case *pb.FieldDescriptorProto:
			err = cmp.Or(f.resolveType(name, element.Extendee), f.resolveType(name, element.TypeName))
			if element.Type == nil {
				kind, _ := f.findType(strings.TrimPrefix(element.GetTypeName(), "."))
				element.Type = &kind
			}
		}
	})
	return cmp.Or(f.checkWork(), err)
}

// addWithPublicImports adds files to a set, together with those that they import publicly.
func (f *file) addWithPublicImports(set map[string]bool, paths ...string) {
	for _, path := range paths {
		if set[path] {
			continue
		}
		set[path] = true
		for s := f.imported; s != nil; s = s.parent {
			f.addWithPublicImports(set, s.public[path]...)
		}
	}
}

// exportedMessages returns the top-level messages of a linked file and of its public imports.
func (f *file) exportedMessages() []protoreflect.MessageDescriptor {
	public := map[string]bool{}
	for _, index := range f.proto.PublicDependency {
		if index >= 0 && int(index) < len(f.proto.Dependency) {
			f.addWithPublicImports(public, f.proto.Dependency[index])
		}
	}
	messages := slices.Collect(all(f.linked.Messages()))
	for _, path := range slices.Sorted(maps.Keys(public)) {
		if imported, err := f.imported.FindFileByPath(path); err == nil {
			messages = slices.AppendSeq(messages, all(imported.Messages()))
		}
	}
	return messages
}

// findType returns whether a full name is a message or an enum, and the path of its file, which is empty if there is
// no such type.
func (f *file) findType(name string) (pb.FieldDescriptorProto_Type, string) {
	switch f.types[name].(type) {
	case *pb.DescriptorProto:
		return pb.FieldDescriptorProto_TYPE_MESSAGE, f.proto.GetName()
	case *pb.EnumDescriptorProto:
		return pb.FieldDescriptorProto_TYPE_ENUM, f.proto.GetName()
	}
	found, _ := f.imported.FindDescriptorByName(protoreflect.FullName(name))
	switch found.(type) {
	case protoreflect.MessageDescriptor:
		return pb.FieldDescriptorProto_TYPE_MESSAGE, found.ParentFile().Path()
	case protoreflect.EnumDescriptor:
		return pb.FieldDescriptorProto_TYPE_ENUM, found.ParentFile().Path()
	}
	return 0, ""
}

// resolveType replaces a type name in the declaration of user, if there is one, with a dot and the full name.
func (f *file) resolveType(user string, name *string) error {
	if name == nil || *name == "" {
		return nil
	}
	full, path := f.resolve(string(protoreflect.FullName(user).Parent()), *name, func(candidate string) string {
		_, path := f.findType(candidate)
		return path
	})
	if path == "" {
		reason := fmt.Sprintf("%s: unknown type %.300q", user, *name)
		for _, path := range f.proto.Dependency {
			if _, err := f.imported.FindFileByPath(path); err != nil {
				return fmt.Errorf("%s; the schema imports %.300q, but has no reference with that name", reason, path)
			}
		}
		return errors.New(reason)
	}
	if path != f.proto.GetName() {
		f.used[path] = true
	}
	f.spelling[name] = *name
	*name = "." + full
	return nil
}

// resolve searches for a name from scope outwards, and returns its full name and its file. Like Confluent, it also
// finds names in files that are not imported directly, but only if protoc would find nothing.
func (f *file) resolve(scope, name string, pathOf func(candidate string) string) (full, path string) {
	if absolute, ok := strings.CutPrefix(name, "."); ok {
		return absolute, pathOf(absolute)
	}
	for f.checkWork() == nil {
		candidate := qualify(scope, name)
		f.work += len(candidate)
		found := pathOf(candidate)
		if found != "" && f.visible[found] {
			return candidate, found
		}
		if path == "" {
			full, path = candidate, found
		}
		if scope == "" {
			break
		}
		scope = string(protoreflect.FullName(scope).Parent())
	}
	return full, path
}

// repairImports makes the imports acceptable to a client's runtime: each must exist and occur once, and together they
// must provide all types.
func (f *file) repairImports() {
	var paths []string
	var public []int32
	for i, path := range f.proto.Dependency {
		if _, err := f.imported.FindFileByPath(path); err != nil {
			continue
		}
		if !slices.Contains(paths, path) {
			paths = append(paths, path)
		}
		index := int32(slices.Index(paths, path))
		if slices.Contains(f.proto.PublicDependency, int32(i)) && !slices.Contains(public, index) {
			public = append(public, index)
		}
	}
	for _, path := range slices.Sorted(maps.Keys(f.used)) {
		if !f.visible[path] {
			paths = append(paths, path)
		}
	}
	f.proto.Dependency = paths
	f.proto.PublicDependency = public
	f.proto.WeakDependency = nil
}

// repairDeclarations removes what the registry tolerates but Protobuf's runtimes refuse. It does not change a file that
// protoc accepts, unless the JSON names of its fields are ambiguous.
func (f *file) repairDeclarations(root *pb.FileDescriptorProto) {
	f.walk(root, func(_ string, element proto.Message) {
		setWrittenOptions(element, nil)
		switch element := element.(type) {
		case *pb.DescriptorProto:
			repairJSONNames(element)
			if f.misusesReserved {
				element.ReservedName, element.ReservedRange = nil, nil
			}
		case *pb.EnumDescriptorProto:
			repairEnum(element, root.GetSyntax() == "proto3")
			if f.misusesReserved {
				element.ReservedName, element.ReservedRange = nil, nil
			}
		}
	})
}

// repairJSONNames keeps protojson, which tries JSON names first, from storing the value of fooBar in foo_bar.
func repairJSONNames(message *pb.DescriptorProto) {
	taken := map[string]bool{}
	for _, field := range message.Field {
		taken[field.GetName()] = true
		if field.GetType() == pb.FieldDescriptorProto_TYPE_GROUP {
			taken[string(protoreflect.FullName(field.GetTypeName()).Name())] = true
		}
	}
	for _, field := range message.Field {
		name := cmp.Or(field.GetJsonName(), defaultJSONName(field.GetName()))
		if taken[name] && name != field.GetName() {
			field.JsonName = field.Name
		}
		taken[name] = true
	}
}

func defaultJSONName(name string) string {
	var result []rune
	for i, letter := range name {
		if i > 0 && name[i-1] == '_' {
			letter = unicode.ToUpper(letter)
		}
		if letter != '_' {
			result = append(result, letter)
		}
	}
	return string(result)
}

func repairEnum(enum *pb.EnumDescriptorProto, startsAtZero bool) {
	numbers := map[int32]bool{}
	for _, value := range enum.Value {
		numbers[value.GetNumber()] = true
	}
	if hasAliases := len(numbers) < len(enum.Value); hasAliases != enum.Options.GetAllowAlias() {
		enum.Options = cmp.Or(enum.Options, &pb.EnumOptions{})
		enum.Options.AllowAlias = &hasAliases
	}
	if !startsAtZero {
		return
	}
	if !numbers[0] {
		name := enum.GetName() + "_ZERO_VALUE"
		enum.Value = append(enum.Value, &pb.EnumValueDescriptorProto{Name: &name, Number: new(int32)})
	}
	zero := slices.IndexFunc(enum.Value, func(v *pb.EnumValueDescriptorProto) bool { return v.GetNumber() == 0 })
	enum.Value[0], enum.Value[zero] = enum.Value[zero], enum.Value[0]
}

// checkMessages refuses the valid messages whose records cannot be converted.
func checkMessages(parent container) error {
	for message := range all(parent.Messages()) {
		// The conversion recognizes a well-known type by its name, and relies on its fields.
		if original := wellKnown(message.FullName()); original != nil && shape(original) != shape(message) {
			return fmt.Errorf("%s: must have the same fields as the built-in type of that name", message.FullName())
		}
		for oneof := range all(message.Oneofs()) {
			if oneof.Fields().Len() > maxOneofFields {
				return fmt.Errorf("%s: a oneof may have at most %d fields", oneof.FullName(), maxOneofFields)
			}
		}
		if err := checkMessages(message); err != nil {
			return err
		}
	}
	return nil
}

// shape describes the fields of a message in a form that can be compared.
func shape(message protoreflect.MessageDescriptor) string {
	var text strings.Builder
	fmt.Fprintln(&text, message.Syntax())
	for field := range all(message.Fields()) {
		fmt.Fprintln(&text, field.Number(), field.Name(), field.Cardinality(), typeName(field), oneofName(field))
	}
	return text.String()
}
