package kafka

import (
	"context"
	"fmt"
	"regexp"
	"strings"
	"testing"

	"github.com/bufbuild/protocompile"
	"github.com/bufbuild/protocompile/linker"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/sr"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/types/descriptorpb"
)

// language has the schemas and records of [TestSchemaClients] in one schema language. An order refers to a customer,
// whose subject all clients share.
type language struct {
	kind      sr.SchemaType
	customer  string
	reference sr.SchemaReference // to customer
	// template is the schema of an order, with one %s for a client's name and one for an additional field.
	template string
	// note is the field that the second version adds, and incompatibleNote is the same field with another type.
	note, incompatibleNote string
	members                string // of an order in JSON, apart from those that all languages have
	otherMessages          []sample
}

// sample is a value in JSON, with the name of its type.
type sample struct{ message, value string }

const orderMessage = "shop.Order"

var customerSample = sample{"shop.Customer", `{"name": "Ada"}`}

const customerProto = `syntax = "proto3"; package shop; message Customer { string name = 1; }`

var languages = []language{
	{
		kind: sr.TypeAvro,
		customer: `{"type": "record", "name": "Customer", "namespace": "shop",
			"fields": [{"name": "name", "type": "string"}]}`,
		reference: sr.SchemaReference{Name: "shop.Customer", Subject: "customer.avsc", Version: 1},
		template: `{"type": "record", "name": "Order", "namespace": "shop", "doc": "%s", "fields": [
			{"name": "id", "type": {"type": "long"}},
			{"name": "customer", "type": "shop.Customer"},
			{"name": "status", "type": {"type": "enum", "name": "Status", "symbols": ["NEW", "PAID"]}},
			{"name": "tags", "type": {"type": "map", "values": "string"}},
			{"name": "placed", "type": {"type": "long", "logicalType": "timestamp-millis"}},
			{"name": "total", "type": {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}}
			%s]}`,
		note:             `, {"name": "note", "type": ["null", "string"], "default": null}`,
		incompatibleNote: `, {"name": "note", "type": ["null", "int"], "default": null}`,
		members:          `"id": 9223372036854775807, "placed": "2026-03-01T12:30:45.123Z", "total": "-1234.56"`,
	},
	{
		kind:      sr.TypeProtobuf,
		customer:  customerProto,
		reference: sr.SchemaReference{Name: "customer.proto", Subject: "customer.proto", Version: 1},
		template: `syntax = "proto3";
			package shop;
			import "customer.proto";
			import "google/protobuf/timestamp.proto";
			option go_package = "example.com/%s";

			// Descriptors have no comments.
			message Order {
				int64 id = 1;
				Customer customer = 2;
				Status status = 3;
				map<string, string> tags = 4;
				optional bool gift_wrap = 5;
				oneof payment { string card = 6; string voucher = 7; }
				%s
			}
			message Refund {
				google.protobuf.Timestamp granted = 1;
				repeated Line lines = 2;
				message Line { uint64 item = 1; sint64 cents = 2; }
			}
			enum Status { NEW = 0; PAID = 1; }`,
		note:             `string note = 8;`,
		incompatibleNote: `int32 note = 8;`,
		members:          `"id": "9223372036854775807", "voucher": "spring"`,
		otherMessages: []sample{
			{"shop.Refund", `{"granted": "2026-03-01T12:30:45.123456789Z", "lines": [{"item": "1", "cents": "2"}]}`},
			{"shop.Refund.Line", `{"item": "18446744073709551615", "cents": "-9223372036854775808"}`},
		},
	},
	{
		kind: sr.TypeJSON,
		customer: `{"$id": "https://shop.example/customer.json", "title": "Customer", "type": "object",
			"properties": {"name": {"type": "string"}}, "required": ["name"]}`,
		reference: sr.SchemaReference{Name: "https://shop.example/customer.json", Subject: "customer.json", Version: 1},
		template: `{"$schema": "http://json-schema.org/draft-07/schema#", "title": "Order", "description": "%s",
			"type": "object", "additionalProperties": false, "required": ["id", "customer"], "properties": {
				"id": {"type": "integer"},
				"customer": {"$ref": "https://shop.example/customer.json"},
				"status": {"enum": ["NEW", "PAID"]},
				"tags": {"type": "object", "additionalProperties": {"type": "string"}}
				%s}}`,
		note:             `, "note": {"type": "string"}`,
		incompatibleNote: `, "note": {"type": "integer"}`,
		members:          `"id": 9007199254740991`, // JavaScript's JSON.parse rounds larger numbers
	},
}

// topic returns the topic to which a client writes its orders.
func (l language) topic(client string) string { return client + "." + strings.ToLower(l.kind.String()) }

func (l language) customerSchema() sr.Schema { return sr.Schema{Type: l.kind, Schema: l.customer} }

// orderSchema returns a schema that no other client registers.
func (l language) orderSchema(client, field string) sr.Schema {
	text := fmt.Sprintf(l.template, client, field)
	return sr.Schema{Type: l.kind, Schema: text, References: []sr.SchemaReference{l.reference}}
}

// order returns an order. more is empty, or has further members after a comma.
func (l language) order(more string) sample {
	const common = `"customer": {"name": "Ada"}, "status": "PAID", "tags": {"via": "web"}, `
	return sample{orderMessage, "{" + common + l.members + more + "}"}
}

var numberMember = regexp.MustCompile(`": ?(-?[0-9.]+)`)

// quoteNumbers turns the numbers in a sample into strings, because comparing them as float64 would miss wrong digits.
func quoteNumbers(json string) string { return numberMember.ReplaceAllString(json, `":"$1"`) }

// compileProto compiles a .proto file that may import customer.proto, whose text is customer.
func compileProto(ctx context.Context, text, customer string) (linker.File, error) {
	sources := protocompile.SourceAccessorFromMap(map[string]string{"order.proto": text, "customer.proto": customer})
	resolver := protocompile.WithStandardImports(&protocompile.SourceResolver{Accessor: sources})
	files, err := (&protocompile.Compiler{Resolver: resolver}).Compile(ctx, "order.proto")
	if err != nil {
		return nil, err
	}
	return files[0], nil
}

// descriptorsOf returns the FileDescriptorSet of a .proto file, in which the file follows its imports.
func descriptorsOf(t *testing.T, text string) []byte {
	file, err := compileProto(t.Context(), text, customerProto)
	require.NoError(t, err)
	var set descriptorpb.FileDescriptorSet
	for i := range file.Imports().Len() {
		set.File = append(set.File, protodesc.ToFileDescriptorProto(file.Imports().Get(i)))
	}
	set.File = append(set.File, protodesc.ToFileDescriptorProto(file))
	encoded, err := proto.Marshal(&set)
	require.NoError(t, err)
	return encoded
}
