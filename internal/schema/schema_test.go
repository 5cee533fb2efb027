package schema

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
)

// shape is a record, with a schema for it in each language.
type shape struct {
	name, record               string
	avro, protobuf, jsonSchema string
}

// numbered joins count copies of a text, in which # is the number of the copy, starting at 1.
func numbered(count int, text, separator string) string {
	copies := make([]string, count)
	for i := range copies {
		copies[i] = strings.ReplaceAll(text, "#", fmt.Sprint(i+1))
	}
	return strings.Join(copies, separator)
}

func avroRecord(name, fields string) string {
	return `{"type":"record","name":"` + name + `","fields":[` + fields + `]}`
}

func object(properties string) string { return `{"type":"object","properties":{` + properties + `}}` }

// oneField returns the shape of a record whose only field has the given value and types.
func oneField(name, value, avro, protobuf, jsonSchema string) shape {
	return shape{
		name: name, record: `{"v":` + value + `}`,
		avro:       avroRecord("R", `{"name":"v","type":`+avro+`}`),
		protobuf:   "message R { " + protobuf + " v = 1; } message Item { string sku = 1; int32 count = 2; }",
		jsonSchema: object(`"v":` + jsonSchema),
	}
}

func shapes() []shape {
	avroItem := avroRecord("Item", `{"name":"sku","type":"string"},{"name":"count","type":"int"}`)
	jsonItem := object(`"sku":{"type":"string"},"count":{"type":"integer","minimum":1}`)
	return []shape{
		oneField("tiny", `7`, `"int"`, "int32", `{"type":"integer"}`),
		{
			name: "flat",
			record: `{"order": 123456, "customer": "c-140891", "status": "paid", "total": 373.03, ` +
				`"trace": "1027c4d1c386bbc4cd613e30d8f16adf"}`,
			avro: avroRecord("R", `{"name":"order","type":"long"},{"name":"customer","type":"string"},
				{"name":"status","type":"string"},{"name":"total","type":"double"},{"name":"trace","type":"string"}`),
			protobuf: `message R { int32 order = 1; string customer = 2; string status = 3; double total = 4;
				string trace = 5; }`,
			jsonSchema: object(`"order":{"type":"integer"},"customer":{"type":"string"},"status":{"type":"string"},
				"total":{"type":"number"},"trace":{"type":"string"}`),
		},
		{
			name: "nested",
			record: `{"id":1234567890123,"at":"2026-01-02T03:04:05.123Z","status":"PAID","note":"für \"Ada\"",` +
				`"items":[{"sku":"keyboard","count":1},{"sku":"cable","count":3}],"tags":{"shop":"eu","app":"web"}}`,
			avro: avroRecord("R", `{"name":"id","type":"long"},
				{"name":"at","type":{"type":"long","logicalType":"timestamp-millis"}},
				{"name":"status","type":{"type":"enum","name":"Status","symbols":["NEW","PAID"]}},
				{"name":"note","type":["null","string"]},{"name":"items","type":{"type":"array","items":`+avroItem+`}},
				{"name":"tags","type":{"type":"map","values":"string"}}`),
			protobuf: `import "google/protobuf/timestamp.proto";
				message R { int64 id = 1; google.protobuf.Timestamp at = 2; Status status = 3; optional string note = 4;
					repeated Item items = 5; map<string, string> tags = 6; }
				message Item { string sku = 1; int32 count = 2; } enum Status { NEW = 0; PAID = 1; }`,
			jsonSchema: object(`"id":{"type":"integer"},"at":{"type":"string"},"status":{"enum":["NEW","PAID"]},
				"note":{"type":["null","string"]},"items":{"type":"array","items":` + jsonItem + `},
				"tags":{"additionalProperties":{"type":"string"}}`),
		},
		{
			name:   "wide",
			record: "{" + numbered(100, `"count_#":#,"name_#":"name #"`, ",") + "}",
			avro: avroRecord("R",
				numbered(100, `{"name":"count_#","type":"int"},{"name":"name_#","type":"string"}`, ",")),
			protobuf:   "message R {" + numbered(100, "int32 count_# = #0; string name_# = #1;", "") + "}",
			jsonSchema: object(numbered(100, `"count_#":{"type":"integer"},"name_#":{"type":"string"}`, ",")),
		},
		{
			name:       "deep",
			record:     strings.Repeat(`{"n":1,"next":`, 50) + `{"n":1}` + strings.Repeat("}", 50),
			avro:       avroRecord("R", `{"name":"n","type":"int"},{"name":"next","type":["null","R"],"default":null}`),
			protobuf:   "message R { int32 n = 1; R next = 2; }",
			jsonSchema: object(`"n":{"type":"integer"},"next":{"$ref":"#"}`),
		},
		oneField("numbers", "["+numbered(50_000, "#.25", ",")+"]",
			`{"type":"array","items":"double"}`, "repeated double", `{"items":{"type":"number"}}`),
		oneField("items", "["+numbered(10_000, `{"sku":"article #","count":#}`, ",")+"]",
			`{"type":"array","items":`+avroItem+`}`, "repeated Item", `{"items":`+jsonItem+`}`),
		oneField("map", "{"+numbered(20_000, `"key #":#`, ",")+"}",
			`{"type":"map","values":"int"}`, "map<string, int32>", `{"additionalProperties":{"type":"integer"}}`),
		oneField("text", `"`+numbered(20_000, `This is line # of a text that has a megabyte.`, `\n`)+`"`,
			`"string"`, "string", `{"type":"string"}`),
	}
}

func (s shape) definitions() []api.SchemaDefinition {
	return []api.SchemaDefinition{
		{Type: api.Avro, Text: s.avro},
		{Type: api.Protobuf, Text: `syntax = "proto3";` + s.protobuf},
		{Type: api.JSONSchema, Text: s.jsonSchema},
	}
}

// Conversions reuse their buffers, which must not change the results of other calls.
func TestConcurrentConversions(t *testing.T) {
	var group sync.WaitGroup
	for _, shape := range shapes() {
		for _, definition := range shape.definitions() {
			s, err := Parse(api.Schema{SchemaDefinition: definition})
			require.NoError(t, err)
			convert := func() {
				var payloads, texts [][]byte
				for range 1 + 20_000/len(shape.record) {
					payload, err := s.Encode(nil, []byte(shape.record), "")
					assert.NoError(t, err)
					text, _, err := s.Decode(payload, 8<<20)
					assert.NoError(t, err)
					payloads, texts = append(payloads, payload), append(texts, text)
				}
				assert.Len(t, slices.CompactFunc(payloads, bytes.Equal), 1, "%s %s", definition.Type, shape.name)
				assert.Len(t, slices.CompactFunc(texts, bytes.Equal), 1, "%s %s", definition.Type, shape.name)
			}
			group.Go(convert)
			group.Go(convert)
		}
	}
	group.Wait()
}

// BenchmarkRecords converts records of several shapes in each language. The bytes per second are those of the JSON.
func BenchmarkRecords(b *testing.B) {
	for _, shape := range shapes() {
		for _, source := range shape.definitions() {
			s, err := Parse(api.Schema{SchemaDefinition: source})
			require.NoError(b, err)
			record := []byte(shape.record)
			payload, err := s.Encode(nil, record, "")
			require.NoError(b, err)
			run := func(direction string, convert func() error) {
				b.Run(fmt.Sprintf("%s/%s/%s", source.Type, direction, shape.name), func(b *testing.B) {
					b.SetBytes(int64(len(record)))
					b.ReportAllocs()
					for b.Loop() {
						if err := convert(); err != nil {
							b.Fatal(err)
						}
					}
				})
			}
			run("decode", func() error {
				_, _, err := s.Decode(payload, 8<<20)
				return err
			})
			run("encode", func() error {
				_, err := s.Encode(AppendHeader(nil, 1), record, "")
				return err
			})
		}
	}
}
