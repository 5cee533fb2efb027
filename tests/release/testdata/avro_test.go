package shop

import (
	"testing"

	"github.com/twmb/avro"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sr"
	"github.com/zue-log/zue/server/zuetest"
)

const orderSchema = `{"type": "record", "name": "Order", "fields": [{"name": "item", "type": "string"}]}`

type Order struct {
	Item string `avro:"item"`
}

func TestAvroOrder(t *testing.T) {
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	zue := zuetest.Start(t, zuetest.Topic("orders", 1))
	registry, err := sr.NewClient(sr.URLs(zue.SchemaRegistryURL()))
	check(err)
	kafka, err := kgo.NewClient(kgo.SeedBrokers(zue.Addrs()...), kgo.ConsumeTopics("orders"))
	check(err)
	defer kafka.Close()

	// The producer registers its schema, and begins each value with the schema's id.
	registered, err := registry.CreateSchema(t.Context(), "orders-value", sr.Schema{Schema: orderSchema})
	check(err)
	var header sr.ConfluentHeader
	value, err := header.AppendEncode(nil, registered.ID, nil)
	check(err)
	value, err = avro.MustParse(orderSchema).AppendEncode(value, Order{Item: "a book"})
	check(err)
	check(kafka.ProduceSync(t.Context(), &kgo.Record{Topic: "orders", Value: value}).FirstErr())

	// The consumer asks the registry for the schema with that id.
	fetches := kafka.PollRecords(t.Context(), 1)
	check(fetches.Err())
	id, payload, err := header.DecodeID(fetches.Records()[0].Value)
	check(err)
	found, err := registry.SchemaByID(t.Context(), id)
	check(err)
	var got Order
	_, err = avro.MustParse(found.Schema).Decode(payload, &got)
	check(err)
	if got.Item != "a book" {
		t.Errorf("got %q, want a book", got.Item)
	}
}
