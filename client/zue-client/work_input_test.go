package main

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestWorkPassesHeaders(t *testing.T) {
	for _, name := range []string{"ZUE_HEADERS", "ZUE_HEADERS_FILE", "ZUE_HEADER_OLD"} {
		t.Setenv(name, "inherited")
	}
	port, _ := startServer(t)
	const odd = `{"key":"trace-id","value":"1"},{"key":"Trace.ID","value":"2"},{"key":"PATH","value":"/x"},` +
		`{"key":"a=b","value":"c"},{"key":"","value":"d"},{"key_base64":"/w==","value":"e"},{"key":"empty","value":""},` +
		`{"key":"null","value":"replaced"},{"key":"null","value":null},{"key":"zero","value":"\u0000"},` +
		`{"key":"binary","value_base64":"/w=="}`
	const variables = "ZUE_HEADER_BINARY=\xff\nZUE_HEADER_EMPTY=\nZUE_HEADER_PATH=/x\nZUE_HEADER_TRACE_ID=2\n"
	huge := odd + `,{"key":"huge","value":"` + strings.Repeat("x", 200_000) + `"}`
	const script = `export LC_ALL=C; env | grep -a ^ZUE_HEADER_ | sort
		printf %s "${ZUE_HEADERS-$(cat "$ZUE_HEADERS_FILE")}"; printf %s "$ZUE_HEADERS_FILE" >&2`
	work := func(headers string) result {
		require.Equal(t, exitOK, runOn(t, port)(`{"value":"v","headers":[`+headers+`]}`, "produce default --json").code)
		return drain(t, port, "", script)
	}
	require.Equal(t, ok("[]"), work(""))
	require.Equal(t, ok(variables+"["+odd+"]"), work(odd))
	got := work(huge)
	require.Equal(t, variables+"["+huge+"]", got.stdout)
	require.Contains(t, got.stderr, "zue-headers-")
	require.NoFileExists(t, got.stderr)

	many := odd
	for i := range 100 {
		many += fmt.Sprintf(`,{"key":"h%d","value":%q}`, i, strings.Repeat("x", 8000))
	}
	variablesPart, found := strings.CutSuffix(work(many).stdout, "["+many+"]")
	require.True(t, found)
	require.Less(t, len(variablesPart), 66_000)
}

func TestWorkDecodes(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t)
	run := runOn(t, port)
	for _, c := range [][2]string{
		{countSchema, "schema register v -"}, {`"string"`, "schema register k -"}, {"", "topic create results"},
		{"", "group alter g share.delivery.count.limit=1"},
		{`"a"={"count":9007199254740993}`, "produce default --key-subject k --value-subject v -K ="},
		{`{"value":"[1]"}
		{"value":null}
		{"value":"not JSON"}
		{"value_base64":"AAAAAGMG"}
		{"value_base64":"AAAAAAH/"}
		{"key_base64":"AAAAAGMG","value":"2"}`, "produce default --json"},
	} {
		got := run(c[0], c[1])
		require.Equal(t, exitOK, got.code, got.stderr)
	}
	got := drain(t, port, "--decode --output results", `printf "%s " "$ZUE_KEY/$ZUE_VALUE_SCHEMA_ID"; cat`)
	require.Equal(t, exitOK, got.code, got.stderr)
	require.Equal(t, ok("\x00\x00\x00\x00\x02\x02a"+`"a"/1 {"count":9007199254740993},/ [1],/ ,`+"\x00\x00\x00\x00c\x06/ 2,"),
		run("", "consume results --raw --format %k%v,"))
	require.Equal(t, 3, strings.Count(got.stderr, "decode the value: "), got.stderr)

	raw := run("", "consume default --raw --format %v").stdout
	require.Equal(t, raw, drain(t, port, "-g raw", "cat").stdout)
}
