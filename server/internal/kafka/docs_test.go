package kafka

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"testing"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/tests/harness/reference"
	"github.com/zue-log/zue/tests/harness/spelling"
)

const requestsHead = `# Supported requests

One port serves Kafka's requests, Zue's own, and the [HTTP API](http.md).

## Kafka's requests

Zue serves all requests and versions that a broker of Kafka 3.9 or 4.4 offers by default, except for [the missing ones](#missing-requests).
The server refuses the records of Produce 0 to 2,
which have the old format. [Zue with Kafka's clients](kafka.md#differences-from-kafka) says where the responses differ.
`

// TestMissingVersions in tests/comparison checks this table against Kafka's responses to ApiVersions.
const missingRequests = `
### Missing requests

| missing | why |
|---|---|
| Fetch 0 to 3 | their records have the format from before Kafka 0.11 |
| AddPartitionsToTxn 4 to 5, InitializeShareGroupState, ReadShareGroupState, WriteShareGroupState, DeleteShareGroupState, ReadShareGroupStateSummary | only Kafka's brokers send them |
| WriteTxnMarkers | a [transaction](../guides/transactions.md) ends without markers in its partitions |
| CreateDelegationToken, RenewDelegationToken, ExpireDelegationToken, DescribeDelegationToken | Zue has no delegation tokens |
| AddRaftVoter, RemoveRaftVoter, UnregisterBroker, UnregisterController | [Zue's own commands](../guides/cluster.md) add and remove nodes |
| StreamsGroupHeartbeat, StreamsGroupDescribe, StreamsGroupTopologyDescriptionUpdate | Kafka Streams works with its default, the classic group protocol |
`

const nativeHead = `
## Zue's requests

Each link leads to the bytes of the request. Its response follows there.
`

func TestRequestsReferencePage(t *testing.T) {
	page := requestsHead + reference.Header("key", "request", "versions")
	for _, key := range slices.Sorted(maps.Keys(apis)) {
		versions := fmt.Sprint(apis[key].minVersion)
		if apis[key].maxVersion > apis[key].minVersion {
			versions += fmt.Sprint(" to ", apis[key].maxVersion)
		}
		page += reference.Row(fmt.Sprint(key.Int16()), key.Name(), versions)
	}
	page += missingRequests + nativeHead + reference.Header("type", "request")
	for i := range 256 {
		if name, isRequest := strings.CutSuffix(wire.Type(i).String(), "_request"); isRequest {
			// tools/docs checks the anchor, so each request needs its section.
			file := "PROTOCOL.md"
			if name == "import" || strings.HasPrefix(name, "snapshot") {
				file = "BULK.md"
			}
			link := fmt.Sprintf("[%s](../../net/%s#0x%02x-%s-request)", reference.Code(name), file, i,
				strings.ReplaceAll(name, "_", "-"))
			page += reference.Row(fmt.Sprintf("0x%02X", i), link)
		}
	}
	reference.Check(t, "requests.md", page)
}

const settingsHead = `# Topic settings

Names and values are Kafka's, except for "deletion.protection" and "storage", which only Zue has.
[What the settings of topics do](topics.md) explains them, and names the flags that change defaults.
`

func TestSettingsReferencePage(t *testing.T) {
	var effective, stored []string
	for s := range catalog.Setting(math.MaxUint8) {
		if !admin.IsSetting(s.String()) {
			continue
		}
		name, value, values := reference.Code(s.String()), reference.Code(broker.BuiltinPolicy().Default(s)), reference.Text(s.Allowed())
		if s == catalog.MinInSyncReplicas {
			value = "the quorum"
		}
		if s.InPolicy() || s == catalog.MinInSyncReplicas || s == catalog.DeletionProtection {
			meaning := reference.Text(s.Doc())
			effective = append(effective, reference.Row(name, value, catalog.UnitOf(s.String()), values, meaning))
		} else {
			stored = append(stored, reference.Row(name, value, values))
		}
	}
	slices.Sort(effective)
	slices.Sort(stored)
	page := settingsHead + reference.Header("setting", "default", "unit", "values", "meaning")
	page += strings.Join(effective, "")
	page += "\nZue only stores the other settings. They have [no effect](topics.md#settings-without-an-effect).\n"
	page += reference.Header("setting", "default", "values") + strings.Join(stored, "")
	reference.Check(t, "settings-topics.md", page)
}

// Package units knows settings only by their names, so it must agree with their types.
func TestSettingsHaveTheirGrammar(t *testing.T) {
	for s := catalog.Setting(1); s <= catalog.Storage; s++ {
		if admin.IsSetting(s.String()) {
			spelling.CheckSetting(t, s.String(), s.KafkaDefault(), s.Type() == catalog.Int32 || s.Type() == catalog.Int64)
		}
	}
}
