//go:build console

package page

import (
	"bytes"
	"encoding/csv"
	"fmt"
	"net/url"
	"strings"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/net/api"
)

// byteOrderMark tells a spreadsheet that a file is UTF-8.
const byteOrderMark = "\ufeff"

// downloadCSV returns the rows of the topic orders without their partitions, offsets and timestamps.
func (b *browser) downloadCSV() (rows [][]string) {
	b.t.Helper()
	b.click("Download results")
	b.choose("dialog [name=format]", "csv")
	data, marked := bytes.CutPrefix(b.download("orders.csv"), []byte(byteOrderMark))
	assert.True(b.t, marked, "the file has no byte order mark")
	all, err := csv.NewReader(bytes.NewReader(data)).ReadAll()
	require.NoError(b.t, err)
	for _, row := range all {
		rows = append(rows, row[3:])
	}
	return rows
}

func (c *cluster) produceValues(values ...string) {
	c.t.Helper()
	var records []*kgo.Record
	for _, value := range values {
		records = append(records, &kgo.Record{Topic: "orders", Value: []byte(value)})
	}
	c.produce(records...)
}

// clippedTexts returns the texts of the matching elements that are cut off.
func (b *browser) clippedTexts(selector string) []string {
	b.t.Helper()
	b.awaitFrames()
	return evaluate[[]string](b, visible+`.filter((e) => e.scrollWidth > e.clientWidth).map((e) => e.innerText)`, selector)
}

func TestManyColumns(t *testing.T) {
	c := startCluster(t)
	var members, columns []string
	for i := range 12 {
		members = append(members, fmt.Sprintf(`"field_number_%d":"the content of %[1]d"`, i))
		columns = append(columns, fmt.Sprint("value.field_number_", i))
	}
	c.produceValues("{" + strings.Join(members, ",") + "}")
	b := c.browse("root")
	for _, n := range []int{9, 12} {
		b.open("topics/orders?columns=" + strings.Join(columns[:n], ","))
		b.do(chromedp.EmulateViewport(1280, 900))
		b.see("#records", "the content of 8")
		require.Empty(t, b.clippedTexts("#records :is(th, .preview)"))
		b.checkLayout(fmt.Sprint("records-columns-", n))
	}
}

func TestSchemaLabelLeavesRoomForKey(t *testing.T) {
	c := startCluster(t)
	id := c.register("orders-key", api.JSONSchema, `{}`)
	key := append([]byte{0, 0, 0, 0, byte(id)}, `{"customer":"c-1234567"}`...)
	c.produce(&kgo.Record{Topic: "orders", Key: key, Value: bytes.Repeat([]byte("value "), 100)})
	b := c.browse("root")
	b.do(chromedp.EmulateViewport(1280, 900))
	b.open("topics/orders")
	b.see(cells("Key"), "schema 1", "c-1234567")
	require.Empty(t, b.clippedTexts(cells("Key")+" .preview, #records div:has(> table)"))
	b.checkLayout("records-key-schema")
}

func TestSearchMarksEscapes(t *testing.T) {
	c := startCluster(t)
	c.produceValues(`{"pad":"`+strings.Repeat("x", 500)+`","name":"M\u00FCller \"a\/b\""}`, `{"name":"Miller"}`)
	b := c.browse("root")
	b.open("topics/orders?search=" + url.QueryEscape(`müller "a/b"`))
	b.see("#progress", "1 found in 2 records")
	b.see(cells("Value")+" mark", `M\u00FCller \"a\/b\"`)
	b.click("Offset 0 of partition 0")
	b.see("#value mark", `M\u00FCller \"a\/b\"`)
}

func TestBinaryDataThatIsValidUTF8(t *testing.T) {
	c := startCluster(t)
	c.produce(
		&kgo.Record{Topic: "orders", Key: []byte{0, 0, 0, 42}, Value: []byte("\x08\x2a\x12\x01a"),
			Headers: []kgo.RecordHeader{{Key: "try", Value: []byte{0, 0, 0, 3}}}},
		&kgo.Record{Topic: "orders", Key: []byte{0x80, 0, 0, 0, 0, 0, 0, 1}, Value: []byte("a\tb\n"),
			Headers: []kgo.RecordHeader{{Key: "try", Value: []byte{0xff, 0xff, 0xff, 0xff}}}})
	b := c.browse("root")
	b.open("topics/orders?from=oldest")
	b.seeColumn("Key", "42 = hex 00 00 00 2a", "-9223372036854775807 = hex 80 00 00 00 00 00 00 01")
	b.seeColumn("Value", "hex 08 2a 12 01 61", "a b")
	b.checkLayout("records-integers")
	require.Equal(t, [][]string{
		{"key", "value"}, {"0x0000002a (42)", "0x082a120161"}, {"0x8000000000000001 (-9223372036854775807)", "a\tb\n"},
	}, b.downloadCSV())
	b.click("Offset 0 of partition 0")
	b.see("#key", "the integer 42", "000000  00 00 00 2a")
	b.see("#headers", "try\t3 = hex 00 00 00 03")

	b.open("topics/orders?from=oldest&columns=headers.try")
	b.seeColumn("headers.try", "0x00000003 (3)", "0xffffffff (-1)")
}

func TestColumnWithObjects(t *testing.T) {
	c := startCluster(t)
	c.produceValues(`{"to":"Oslo"}`, `{"to":{"city":"Rome"}}`, `{"to":{}}`, `{"to":"a\u0000"}`, `{}`)
	b := c.browse("root")
	b.open("topics/orders?from=oldest&columns=value.to")
	b.seeColumn("to", "Oslo", `{"city":"Rome"}`, "{}", `"a\u0000"`, "–")
	require.Equal(t, [][]string{
		{"key", "value.to"}, {"", "Oslo"}, {"", `{"city":"Rome"}`}, {"", "{}"}, {"", `"a\u0000"`}, {"", ""},
	}, b.downloadCSV())
}

// A field that the console cannot see must look neither complete nor missing.
func TestColumnWithUnknownFields(t *testing.T) {
	c := startCluster(t)
	c.register("orders-value", api.Avro, orderSchema) // a cluster without schemas does not try to decode
	c.produceValues(`{"to":"Oslo, `+strings.Repeat("x", 70_000)+`"}`, string(avroOrder(99, 1, "A")))
	b := c.browse("root")
	b.open("topics/orders?from=oldest&columns=value.to")
	b.seeColumn("to", "too large", "not decoded")
}

func TestCSVForSpreadsheets(t *testing.T) {
	c := startCluster(t)
	texts := []string{"=1+1", "+49 30", "-1+1", "-1-1", "-e", "@a", "\t=1", "\r=1", "\n=1", " =1"}
	unchanged := []string{"Müller", "-5", "-1.5e-3", "a=b"}
	c.produceValues(append(texts, unchanged...)...)
	want := [][]string{{"key", "value"}}
	for _, text := range texts {
		want = append(want, []string{"", "'" + text})
	}
	for _, text := range unchanged {
		want = append(want, []string{"", text})
	}
	b := c.browse("root")
	b.open("topics/orders?from=oldest")
	require.Equal(t, want, b.downloadCSV())
	b.open("topics/orders?columns=%3D1")
	require.Equal(t, []string{"key", "'=1"}, b.downloadCSV()[0])
}
