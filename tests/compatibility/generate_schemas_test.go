//go:build upgrade

package compatibility

import (
	"fmt"
	"strings"

	"github.com/zue-log/zue/net/api"
)

// language has a schema of one type, and another one that refers to it by name.
type language struct {
	schemaType, name      string
	referenced, referring string
}

// languages has texts in the form in which the registry stores them. Each referring schema describes an order.
var languages = []language{
	{
		schemaType: api.Avro, name: "Price",
		referenced: `{"type":"record","name":"Price","fields":[{"name":"cents","type":"int"}]}`,
		referring:  `{"type":"record","name":"Order","fields":[{"name":"price","type":"Price"}]}`,
	},
	{
		schemaType: api.Protobuf, name: "price.proto",
		referenced: "syntax = \"proto3\";\n\nmessage Price {\n  int32 cents = 1;\n}\n",
		referring:  "syntax = \"proto3\";\n\nimport \"price.proto\";\n\nmessage Order {\n  Price price = 1;\n}\n",
	},
	{
		schemaType: api.JSONSchema, name: "price.json",
		referenced: `{"type":"object","properties":{"cents":{"type":"integer"}}}`,
		referring:  `{"type":"object","properties":{"price":{"$ref":"price.json"}}}`,
	},
}

// writeSchemas registers schemas with references in each language, and appends a record with each. It also writes the
// registry's other kinds of records.
func (c *cluster) writeSchemas() {
	for _, l := range languages {
		topic := strings.ToLower(l.schemaType)
		c.register(topic+"-price", api.SchemaDefinition{Type: l.schemaType, Text: l.referenced})
		id := c.register(topic+"-value", api.SchemaDefinition{
			Type: l.schemaType, Text: l.referring,
			References: []api.SchemaReference{{Name: l.name, Subject: topic + "-price", Version: 1}},
			Metadata:   &api.SchemaMetadata{Properties: map[string]string{"owner": "shop"}},
		})
		c.createTopic(topic, 1, nil)
		order := object{"value_schema_id": id, "value_decoded": object{"price": object{"cents": 990}}}
		c.do("POST /v1/topics/"+topic+"/records", object{"records": list{order}})
		c.expect(contents, readAll(topic, 0, order))
	}

	deleted := c.do("POST /v1/subjects/deleted/versions", object{"schema": `"int"`})
	c.do("DELETE /v1/subjects/deleted", nil)
	erased := c.do("POST /v1/subjects/erased/versions", object{"schema": `"bytes"`})
	c.do("DELETE /v1/subjects/erased", nil)
	c.do("DELETE /v1/subjects/erased?permanent=true", nil)
	settings := object{"compatibility": "FULL", "normalize": false, "mode": api.ModeReadWrite}
	c.do("PATCH /v1/schema-settings", settings)
	c.do("PATCH /v1/schema-settings", object{"subject": "frozen", "mode": api.ModeReadOnly})
	c.do("PATCH /v1/schema-settings", object{"max_id": 500})
	c.expect(contents,
		step{Request: "GET /v1/subjects/deleted/schema", Status: 404},
		step{
			Request:  "GET /v1/subjects/deleted/schema?version=1&deleted=true",
			Response: object{"id": field(deleted, "registered", "id"), "schema": `"int"`, "deleted": true},
		},
		step{Request: fmt.Sprint("GET /v1/schemas/", field(erased, "registered", "id")), Status: 404},
		step{Request: "GET /v1/schema-settings", Response: object{"own": settings}},
		step{
			Request:  "GET /v1/schema-settings?subject=frozen",
			Response: object{"own": object{"mode": api.ModeReadOnly}},
		},
	)
	later := step{Request: "POST /v1/subjects/later/versions", Body: object{"schema": `"long"`}}
	later.Response = object{"created": true, "registered": object{"id": 501}}
	c.expect(nodeChanges, later)
}

// register adds the first version of a subject, and returns its id. A later version of Zue must find the schema again
// when a producer registers it at its start, so it must compute the same digest.
func (c *cluster) register(subject string, schema api.SchemaDefinition) (id any) {
	request := "POST /v1/subjects/" + subject + "/versions"
	id = field(c.do(request, schema), "registered", "id")
	var expected object
	convert(c.t, schema, &expected)
	expected["id"], expected["version"] = id, 1
	c.expect(contents, step{Request: "GET /v1/subjects/" + subject + "/schema", Response: expected})
	c.expect(changes, step{
		Request: request, Body: schema, Response: object{"created": false, "registered": object{"id": id}},
	})
	return id
}
