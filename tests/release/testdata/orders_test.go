package shop

import (
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/zue-log/zue/server/zuetest"
)

func TestOrderSurvivesACrash(t *testing.T) {
	zue := zuetest.Start(t, zuetest.Nodes(3), zuetest.Topic("orders", 4))
	kafka, err := kgo.NewClient(kgo.SeedBrokers(zue.Addrs()...))
	if err != nil {
		t.Fatal(err)
	}
	defer kafka.Close()

	order := &kgo.Record{Topic: "orders", Value: []byte("a book")}
	if err := kafka.ProduceSync(t.Context(), order).FirstErr(); err != nil {
		t.Fatal(err)
	}
	zue.Crash(zue.Leader())

	kafka.AddConsumeTopics("orders")
	fetches := kafka.PollRecords(t.Context(), 1)
	if err := fetches.Err(); err != nil {
		t.Fatal(err)
	}
	if got := string(fetches.Records()[0].Value); got != "a book" {
		t.Errorf("got %q, want a book", got)
	}
}
