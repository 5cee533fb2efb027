package main

import (
	"bufio"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/wiretest"
)

const countSchema = `{"type":"record","name":"Count","fields":[{"name":"count","type":"long"}]}`

func addSubject(t *testing.T, s *wiretest.Server, subject, language, text string) {
	t.Helper()
	c, err := client.Dial(t.Context(), []string{s.Address()}, client.Options{})
	require.NoError(t, err)
	defer c.Close()
	_, err = client.Call(t.Context(), c, api.RegisterSchema,
		api.Registration{Subject: subject, SchemaDefinition: api.SchemaDefinition{Type: language, Text: text}})
	require.NoError(t, err)
}

func mustProduce(t *testing.T, s *wiretest.Server, input, args string) {
	t.Helper()
	got := lines(t, s, input, "produce", strings.Fields(args)...)
	require.Equal(t, exitOK, got.code, got.stderr)
}

func TestTombstoneWithoutTheKeysSchema(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	const warning = "add --key-subject default-key"
	require.NotContains(t, at(t, s, "produce", "default --key 17 --tombstone").stderr, warning)
	addSubject(t, s, "default-key", api.Avro, `"int"`)
	require.Contains(t, at(t, s, "produce", "default --key 17 --tombstone").stderr, warning)
	require.NotContains(t, at(t, s, "produce", "default --key 17 --tombstone --key-subject default-key").stderr, warning)
}

func TestDecodedRecords(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	addSubject(t, s, "v", api.Avro, countSchema)
	addSubject(t, s, "k", api.Avro, `"string"`)
	const flags = "default --key-subject k --value-subject v "
	const small, large = `{"count":3}` + "\n", `{"count":9007199254740993}` + "\n"
	mustProduce(t, s, `"a"=`+small+"\n"+`"b"=`+large, flags+"-K =")
	require.Equal(t,
		wiretest.Record{Key: []byte("\x00\x00\x00\x00\x02\x02a"), Value: []byte("\x00\x00\x00\x00\x01\x06")},
		s.Records()[0])
	for args, want := range map[string]string{
		"":                           small + large,
		"--group g":                  small + large,
		`--search count":3 --last 1`: small,
		"--search count --raw":       "",
		`--filter value.count==3&&key=="a" -f %o`: "0",
		`--key "b"`:      large,
		"-n 1 --raw":     "\x00\x00\x00\x00\x01\x06\n",
		"-n 1 -f %K%k%V": `3"a"11`,
	} {
		require.Equal(t, ok(want), at(t, s, "consume", "default "+args), args)
	}
	require.Equal(t, ok(small+large), at(t, s, "consume", "--all"))
	require.Equal(t, ok(small), at(t, s, "get", "default a"))
	mustProduce(t, s, "", flags+`--key "a" --tombstone`)
	requireFailure(t, s, "was deleted", at(t, s, "get", "default a"))

	mismatch := lines(t, s, small+`{"count":"x"}`+"\n", "produce", "default", "--value-subject", "v")
	require.Equal(t, exitFailed, mismatch.code)
	require.Regexp(t, "line 2: value: does not match schema 1: .*count", mismatch.stderr)
	require.Len(t, s.Records(), 3)

	export := at(t, s, "consume", "default --json").stdout
	other := wiretest.Start(t, wiretest.Options{})
	mustProduce(t, other, export, "default --json")
	edited := strings.Replace(export, "740993", "740992", 1)
	require.Contains(t, lines(t, other, edited, "produce", "default", "--json").stderr, `"value_decoded" was changed`)
	require.Equal(t, s.Records(), other.Records())
}

func TestDecodedKeysChooseThePartition(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	addSubject(t, s, "k", api.Protobuf, `syntax = "proto3"; message A {} message B { int32 x = 1; int32 y = 2; }`)
	addSubject(t, s, "v", api.JSONSchema, `{"type":"array"}`)
	require.Equal(t, exitOK, at(t, s, "topic create", "wide -p 50").code)
	mustProduce(t, s, "[\n1]", `wide --key-subject k --key-message B --key {"x":1,"y":2} --value-subject v --file -`)
	require.Equal(t, ok("[1]\n"), at(t, s, "get", `wide {"y":2,"x":1}`))
	export := at(t, s, "consume", "wide --json").stdout
	require.Contains(t, export, `"key_message":"B"`)
	mustProduce(t, s, export, "wide --json --repartition")
	require.Equal(t, ok("01"), at(t, s, "consume", "wide -f %o"))
}

func TestDecodedLookalikes(t *testing.T) {
	t.Parallel()
	var lookups atomic.Int32
	s := wiretest.Start(t, wiretest.Options{Script: func(_ int, f wire.Frame) *wiretest.Action {
		if wiretest.Calls(f, api.GetSchema) {
			lookups.Add(1)
		}
		return nil
	}})
	var input strings.Builder
	for i := range uint64(300) {
		integer := binary.BigEndian.AppendUint64(nil, (i+2)<<24)
		fmt.Fprintf(&input, `{"value_base64":%q}`+"\n", base64.StdEncoding.EncodeToString(integer))
	}
	mustProduce(t, s, input.String(), "default --json")
	require.Equal(t, ok(at(t, s, "consume", "default --json --raw").stdout), at(t, s, "consume", "default --json"))
	require.EqualValues(t, 20, lookups.Load())

	addSubject(t, s, "default-value", api.Avro, countSchema)
	mustProduce(t, s, `{"count":3}`, "default --value-subject default-value")
	got := at(t, s, "consume", "default --search count")
	require.Equal(t, `{"count":3}`+"\n", got.stdout)
	require.Regexp(t, "^zue-client: cannot decode the value at offset 0 of default/0: .*\n$", got.stderr)
}

func TestDecodedAfterLateRegistration(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	const early = "\x00\x00\x00\x00\x01\x06"
	s.Append(nil, []byte(early))
	f := follow(t, s.Address(), "default")
	f.await(early + "\n")
	addSubject(t, s, "v", api.Avro, `"long"`)
	// The input stays open, so this also shows that produce does not hold the record back forever.
	stdin, typed := io.Pipe()
	done := make(chan result)
	go func() {
		done <- runCommand(t.Context(), stdin,
			harness.ClientArgs("produce", s.Address(), "default", "--value-subject=v")...)
	}()
	fmt.Fprintln(typed, 4)
	f.await(early + "\n4\n")
	f.stop()
	require.NoError(t, typed.Close())
	require.Equal(t, exitOK, (<-done).code)
}

// peekedConn is a connection whose first bytes are already in a buffer.
type peekedConn struct {
	net.Conn
	in *bufio.Reader
}

func (c peekedConn) Read(b []byte) (int, error) { return c.in.Read(b) }

// splitProtocols returns an address that passes Zue's protocol to one proxy and Kafka's to another, because a proxy
// with a script understands only Zue's.
func splitProtocols(t *testing.T, native, kafka *wiretest.Server) string {
	listener := harness.Listen(t)
	t.Cleanup(func() { _ = listener.Close() })
	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			peeked, proxy := peekedConn{conn, bufio.NewReader(conn)}, native
			if first, _ := peeked.in.Peek(1); string(first) == "\x00" { // only Kafka's lengths are big-endian
				proxy = kafka
			}
			proxy.Serve(peeked)
		}
	}()
	return listener.Addr().String()
}

func TestDecodedGroupSkipsNothingAfterFailedLookup(t *testing.T) {
	t.Parallel()
	m := wiretest.StartMember(t)
	healthy := wiretest.Start(t, wiretest.Options{Member: m})
	s := wiretest.Start(t, wiretest.Options{Member: m, Script: func(_ int, f wire.Frame) *wiretest.Action {
		if wiretest.Calls(f, api.GetSchema) {
			return wiretest.Refuse(wire.CodeSerialization, "broken")
		}
		return nil
	}})
	addSubject(t, s, "v", api.Avro, `"long"`)
	mustProduce(t, s, `{"value":"plain"}`+"\n"+`{"value_decoded":3,"value_subject":"v"}`, "default --json")
	requireFailure(t, s, "look up schema 1", at(t, s, "consume", "default --search 3"))
	got := runCommand(t.Context(), nil,
		harness.ClientArgs("consume", splitProtocols(t, s, healthy), "default", "-g=g")...)
	require.Equal(t, exitFailed, got.code)
	require.Equal(t, "plain\n", got.stdout)
	require.Equal(t, ok("3\n"), at(t, healthy, "consume", "default --group g"))
}

// Records are decoded and filtered concurrently, but printed in their order, also around those that need more care.
func TestManyDecodedRecordsKeepTheirOrder(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	addSubject(t, s, "v", api.Avro, countSchema)
	addSubject(t, s, "late", api.Avro, strings.Replace(countSchema, `"record"`, `"record","doc":"another id"`, 1))
	var input strings.Builder
	var odd []string
	for i := range 6000 {
		subject := "v"
		switch {
		case i%1000 == 700: // the filter fails on it
			input.WriteString(`{"value":"text"}` + "\n")
			continue
		case i >= 3000 && i%3 == 0: // its schema is looked up in the middle of a block
			subject = "late"
		}
		fmt.Fprintf(&input, `{"value_subject":%q,"value_decoded":{"count":%d}}`+"\n", subject, i)
		if i%2 == 1 {
			odd = append(odd, fmt.Sprintf(`{"count":%d}`+"\n", i))
		}
	}
	require.Zero(t, lines(t, s, input.String(), "produce", "default", "--json").code)
	const isOdd = "int(value.count) % 2 == 1"
	require.Equal(t, ok(strings.Join(odd, "")), lines(t, s, "", "consume", "default", "--filter", isOdd))
	require.Equal(t, ok(strings.Join(odd[:777], "")), lines(t, s, "", "consume", "default", "--filter", isOdd, "-n", "777"))
	require.Contains(t, lines(t, s, "", "consume", "default", "--filter", "value.cont == 1").stderr, "failed on every record")

	// A group commits what was printed, and not what was examined ahead.
	first := lines(t, s, "", "consume", "default", "--group", "g", "-n", "1500").stdout
	rest := lines(t, s, "", "consume", "default", "--group", "g").stdout
	require.Equal(t, at(t, s, "consume", "default").stdout, first+rest)
}

// Lines are parsed concurrently, but they are stored in their order, and the first mistake is the one that is reported.
func TestManyEncodedLinesKeepTheirOrder(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	addSubject(t, s, "v", api.Avro, countSchema)
	addSubject(t, s, "late", api.Avro, countSchema)
	var input, want strings.Builder
	for i := range 5000 {
		subject := "v"
		if i >= 3000 && i%2 == 0 { // its schema is downloaded in the middle of a block
			subject = "late"
		}
		fmt.Fprintf(&input, `{"value_subject":%q,"value_decoded":{"count":%d}}`+"\n", subject, i)
		fmt.Fprintf(&want, `{"count":%d}`+"\n", i)
	}
	got := lines(t, s, input.String()+strings.Repeat("mistake\n", 1000), "produce", "default", "--json")
	require.Equal(t, exitFailed, got.code)
	require.Contains(t, got.stderr, "line 5001: is not valid JSON")
	require.Contains(t, got.stderr, "stored: lines 1 to 5000")
	require.Equal(t, ok(want.String()), at(t, s, "consume", "default"))
}
