package protobuf

import (
	"embed"
	"io/fs"
	"slices"
	"strings"
	"sync"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	pb "google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/dynamicpb"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/apipb"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/fieldmaskpb"
	"google.golang.org/protobuf/types/known/sourcecontextpb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/timestamppb"
	"google.golang.org/protobuf/types/known/typepb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// wellKnownFiles declare the messages that have a JSON form of their own.
var wellKnownFiles = []protoreflect.FileDescriptor{
	anypb.File_google_protobuf_any_proto, durationpb.File_google_protobuf_duration_proto,
	emptypb.File_google_protobuf_empty_proto, fieldmaskpb.File_google_protobuf_field_mask_proto,
	structpb.File_google_protobuf_struct_proto, timestamppb.File_google_protobuf_timestamp_proto,
	wrapperspb.File_google_protobuf_wrappers_proto,
}

// standardFiles are part of each Protobuf runtime, so an uploaded copy does not replace them.
var standardFiles = append([]protoreflect.FileDescriptor{
	apipb.File_google_protobuf_api_proto, pb.File_google_protobuf_descriptor_proto,
	sourcecontextpb.File_google_protobuf_source_context_proto, typepb.File_google_protobuf_type_proto,
}, wellKnownFiles...)

func isStandardFile(path string) bool {
	return slices.ContainsFunc(standardFiles, func(f protoreflect.FileDescriptor) bool { return f.Path() == path })
}

// wellKnown returns the message of wellKnownFiles with the given name, or nil.
func wellKnown(name protoreflect.FullName) protoreflect.MessageDescriptor {
	if name.Parent() != "google.protobuf" {
		return nil
	}
	for _, f := range wellKnownFiles {
		if message := f.Messages().ByName(name.Name()); message != nil {
			return message
		}
	}
	return nil
}

// builtinTexts holds the other files that clients do not upload. Generated code would register them globally, and
// conflict with the copies in a program that embeds Zue. A file may import only those that sort before it.
//
//go:embed builtin/confluent builtin/google
var builtinTexts embed.FS

var builtins = sync.OnceValues(func() (*symbols, error) {
	c := newCompiler(nil)
	for _, f := range standardFiles {
		c.imported.addFile(f)
	}
	return c.imported, fs.WalkDir(builtinTexts, "builtin", func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		text, err := builtinTexts.ReadFile(path)
		if err != nil {
			return err
		}
		return c.addImport(strings.TrimPrefix(path, "builtin/"), string(text))
	})
})

// symbols finds files, types and extensions. Unlike in protoregistry, a declaration may hide an earlier one of the same
// name, which happens when a client uploads a built-in file.
type symbols struct {
	parent     *symbols
	files      map[string]protoreflect.FileDescriptor
	public     map[string][]string // the public imports of each file
	names      map[protoreflect.FullName]protoreflect.Descriptor
	extensions map[protoreflect.FullName]map[protoreflect.FieldNumber]protoreflect.ExtensionType // by extended message
}

func newSymbols(parent *symbols) *symbols {
	return &symbols{
		parent:     parent,
		files:      map[string]protoreflect.FileDescriptor{},
		public:     map[string][]string{},
		names:      map[protoreflect.FullName]protoreflect.Descriptor{},
		extensions: map[protoreflect.FullName]map[protoreflect.FieldNumber]protoreflect.ExtensionType{},
	}
}

// container is a file or a message.
type container interface {
	Messages() protoreflect.MessageDescriptors
	Enums() protoreflect.EnumDescriptors
	Extensions() protoreflect.ExtensionDescriptors
}

// list is any of protoreflect's lists.
type list[T any] interface {
	Len() int
	Get(int) T
}

func all[T any](items list[T]) func(yield func(T) bool) {
	return func(yield func(T) bool) {
		for i := range items.Len() {
			if !yield(items.Get(i)) {
				return
			}
		}
	}
}

func (s *symbols) addFile(f protoreflect.FileDescriptor) {
	s.files[f.Path()] = f
	s.addDeclarations(f)
}

func (s *symbols) addDeclarations(parent container) {
	for message := range all(parent.Messages()) {
		s.names[message.FullName()] = message
		s.addDeclarations(message)
	}
	for enum := range all(parent.Enums()) {
		s.names[enum.FullName()] = enum
	}
	for extension := range all(parent.Extensions()) {
		s.names[extension.FullName()] = extension
		extended := extension.ContainingMessage().FullName()
		if s.extensions[extended] == nil {
			s.extensions[extended] = map[protoreflect.FieldNumber]protoreflect.ExtensionType{}
		}
		s.extensions[extended][extension.Number()] = dynamicpb.NewExtensionType(extension)
	}
}

// find returns the first result of get, from s or its ancestors, that is not nil.
func find[T comparable](s *symbols, get func(*symbols) T) (T, error) {
	var none T
	for ; s != nil; s = s.parent {
		if found := get(s); found != none {
			return found, nil
		}
	}
	return none, protoregistry.NotFound
}

// FindFileByPath implements protodesc.Resolver.
func (s *symbols) FindFileByPath(path string) (protoreflect.FileDescriptor, error) {
	return find(s, func(s *symbols) protoreflect.FileDescriptor { return s.files[path] })
}

// FindDescriptorByName implements protodesc.Resolver.
func (s *symbols) FindDescriptorByName(name protoreflect.FullName) (protoreflect.Descriptor, error) {
	return find(s, func(s *symbols) protoreflect.Descriptor { return s.names[name] })
}

// FindMessageByName implements [protoregistry.MessageTypeResolver].
func (s *symbols) FindMessageByName(name protoreflect.FullName) (protoreflect.MessageType, error) {
	found, _ := s.FindDescriptorByName(name)
	if message, ok := found.(protoreflect.MessageDescriptor); ok {
		return dynamicpb.NewMessageType(message), nil
	}
	return nil, protoregistry.NotFound
}

// FindMessageByURL implements [protoregistry.MessageTypeResolver].
func (s *symbols) FindMessageByURL(url string) (protoreflect.MessageType, error) {
	return s.FindMessageByName(protoreflect.FullName(url[strings.LastIndexByte(url, '/')+1:]))
}

// FindExtensionByName implements [protoregistry.ExtensionTypeResolver]. It does not find an extension that is hidden
// by another with the same number, because the value would be read back as that other extension.
func (s *symbols) FindExtensionByName(name protoreflect.FullName) (protoreflect.ExtensionType, error) {
	found, _ := s.FindDescriptorByName(name)
	if field, ok := found.(protoreflect.FieldDescriptor); ok {
		extension, err := s.FindExtensionByNumber(field.ContainingMessage().FullName(), field.Number())
		if err == nil && extension.TypeDescriptor().FullName() == name {
			return extension, nil
		}
	}
	return nil, protoregistry.NotFound
}

// FindExtensionByNumber implements [protoregistry.ExtensionTypeResolver].
func (s *symbols) FindExtensionByNumber(
	message protoreflect.FullName, number protoreflect.FieldNumber,
) (protoreflect.ExtensionType, error) {
	return find(s, func(s *symbols) protoreflect.ExtensionType { return s.extensions[message][number] })
}

// field returns the field or extension of a message that has the given number, or nil.
func (s *symbols) field(of protoreflect.MessageDescriptor, n protoreflect.FieldNumber) protoreflect.FieldDescriptor {
	if !of.ExtensionRanges().Has(n) {
		return of.Fields().ByNumber(n)
	}
	extension, err := s.FindExtensionByNumber(of.FullName(), n)
	if err != nil {
		return nil
	}
	return extension.TypeDescriptor()
}
