package integration

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/spelling"
)

// typist uses a server as its administrator, with zue-client and over HTTP.
type typist struct{ *server }

func newTypist(t *testing.T) typist {
	u := typist{startServer(t, t.TempDir(), "--admin-password-file", saveFile(t, []byte("\ufefftyped password\r\n")))}
	harness.Eventually(t, "the first user", func() error { _, err := u.run(nil, "GET /v1/topics"); return err })
	return u
}

func saveFile(t *testing.T, data []byte) string {
	path := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(path, data, 0o600))
	return path
}

// run runs a command of zue-client, such as "topic create|orders", or sends a request, such as "POST /v1/topics|{}".
func (u typist) run(input []byte, line string) (string, error) {
	args := strings.Split(line, "|")
	if method, path, _ := strings.Cut(args[0], " "); strings.HasPrefix(path, "/") {
		return u.request(method, path, append(input, strings.Join(args[1:], "|")...))
	}
	if !strings.Contains(line, "--user=") {
		args = slices.Insert(args, 1, "--key-file="+filepath.Join(u.Dir, "admin.key"))
	}
	r := harness.RunClient(u.t, bytes.NewReader(input), harness.ClientArgs(args[0], u.Address(), args[1:]...)...)
	if r.Code != 0 {
		return "", errors.New(r.Stderr)
	}
	return r.Stdout, nil
}

func (u typist) request(method, path string, body []byte) (string, error) {
	request, err := http.NewRequestWithContext(u.t.Context(), method, "http://"+u.Address()+path, bytes.NewReader(body))
	require.NoError(u.t, err)
	request.SetBasicAuth("admin", "typed password")
	response, err := http.DefaultClient.Do(request)
	require.NoError(u.t, err)
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	require.NoError(u.t, err)
	if response.StatusCode >= 400 {
		return "", errors.New(string(text))
	}
	return string(text), nil
}

func (u typist) must(input []byte, line string) string {
	u.t.Helper()
	output, err := u.run(input, line)
	require.NoError(u.t, err, line)
	return output
}

// TestSpellings tries each spelling on the arguments of zue-client and on the HTTP API. The tests of the programs try
// them on all flags, and on the server's variables and files.
func TestSpellings(t *testing.T) {
	t.Parallel()
	u := newTypist(t)
	u.must(nil, "topic create|t|retention.ms=forever")
	var records strings.Builder
	for offset := range int64(1600) { // offset 1500 has spelling.Instant
		fmt.Fprintf(&records, `{"value":"v%d","timestamp":%d}`+"\n", offset, spelling.Instant.UnixMilli()+offset-1500)
	}
	u.must([]byte(records.String()), "produce|t|--json")
	u.must(nil, "group reset|g|t|--to=earliest|--create")

	const topic, group, quotas = "GET /v1/topics/t", "GET /v1/groups/g/settings", "GET /v1/quotas"
	integer, size, duration, instant := spelling.Integer, spelling.Size, spelling.Duration, spelling.Time
	millis := spelling.Kind{Same: []string{fmt.Sprint(spelling.Instant.UnixMilli())},
		Refused: map[string]string{fmt.Sprint(spelling.Instant.Unix()): "seconds since 1970"}}
	for i, place := range []struct {
		kind spelling.Kind
		// In command, $ is the spelling, and # is a new name. The output of command and of show must have want.
		command, show, want string
	}{
		{integer, "read|--topic=t|--|$", "", "v1500"},
		{integer, "consume|t|--from=$|-n1", "", "v1500"},
		{integer, "group reset|g|--to=$|--dry-run", "", " 1500\n"},
		{instant, "group reset|g|--to=$|--dry-run", "", " 1500\n"},
		{instant, "consume|t|--since=$|-n1", "", "v1500"},
		{millis, "consume|t|--since=$|-n1", "", "v1500"},
		{duration, "topic create|#|retention.ms=$", "", ": retention.ms=36m\n"},
		{size, "topic alter|t|retention.bytes=$", "", ": retention.bytes=1536MB\n"},
		{duration, "group alter|#|share.record.lock.duration.ms=$", "", "ms=36m\n"},
		{size, "quota set|client:#|producer_byte_rate=$", "", "set producer_byte_rate=1536MB/s for"},
		{duration, "token create|admin|--json|--expires=$", "", `"expires"`},
		{integer, "quota set|prefix:#|partitions=$", "", "set partitions=1500 for"},

		{integer, "GET /v1/topics/t/records?limit=1&offset=$", "", "v1500"},
		{integer, "GET /v1/topics/t/records?limit=$", "", `"scanned":1500,`},
		{instant, "GET /v1/topics/t/records?limit=1&since=$", "", "v1500"},
		{millis, "GET /v1/records?topics=t&limit=1&since=$", "", "v1500"},
		{duration, "GET /v1/topics/t/records?limit=1&wait=$", "", "v0"},
		{integer, "GET /v1/topics?skip=$", "", `"topics":[]`},
		{duration, "GET /v1/value?name=segment.ms&text=$", "", `{"value":"2160000","text":"36m"}`},
		{size, "GET /v1/value?name=stored_bytes&text=$", "", `{"value":"1536000000"`},
		{integer, `POST /v1/groups/g/reset|{"to":"$","dry_run":true}`, "", `"to":1500}`},
		{instant, `POST /v1/groups/g/reset|{"to":"$","dry_run":true}`, "", `"to":1500}`},
		{duration, `POST /v1/topics|{"name":"#","settings":{"retention.ms":"$"}}`, "GET /v1/topics/#", `"ms":2160000,`},
		{size, `PATCH /v1/topics/t|{"settings":{"max.message.bytes":"$"}}`, topic, `bytes","value":"1536000000"`},
		{size, `POST /v1/topic-changes|{"changes":[{"op":"create","name":"#","partitions":1,"settings":[{"name":"retention.bytes","value":"$"}]}]}`,
			"GET /v1/topics/#", `"bytes":1536000000}`},
		{duration, `PATCH /v1/groups/g/settings|{"settings":{"share.retry.backoff.max.ms":"$"}}`, group, `"value":"2160000"`},
		{size, `POST /v1/quotas|{"quotas":[{"client_id":"#","name":"consumer_byte_rate","value":"$"}]}`, quotas,
			`"client_id":"#","name":"consumer_byte_rate","value":1536000000`},
		{duration, `POST /v1/queues/#/receive|{"topic":"t","wait":"$"}`, "", "v0"},
		{duration, `POST /v1/topics/t/records|{"records":[{"value":"v"}],"schedule":{"delay":"$","id":"#"}}`, "", `"id":"#"`},
		{instant, `POST /v1/topics/t/records|{"records":[{"value":"v"}],"schedule":{"at":"$"}}`, "", `"at_ms":1772442000000`},
		{instant, `POST /v1/topics/default/records|{"records":[{"value":"v","timestamp":"$"}]}`,
			"GET /v1/topics/default/records?order=newest&limit=1", `"timestamp":"2026-03-02T09:00:00.000Z"`},
	} {
		tries := 0
		place.kind.Check(t, place.command, "understood", func(text string) (string, error) {
			tries++
			if strings.HasPrefix(place.command, "GET") {
				text = url.QueryEscape(text)
			} else if strings.Contains(place.command, `"$"`) {
				quoted, _ := json.Marshal(text)
				text = strings.Trim(string(quoted), `"`)
			}
			fill := strings.NewReplacer("$", text, "#", fmt.Sprint("n", i, "-", tries)).Replace
			output, err := u.run(nil, fill(place.command))
			if err == nil && place.show != "" {
				output = u.must(nil, fill(place.show))
			}
			return strings.Replace(output, fill(place.want), "understood", 1), err
		})
	}

	assert.Contains(t, u.must(nil, `POST /v1/users/admin/tokens|{"expires":"2126-03-02 10:00 UTC+1"}`), `"id"`)
	assert.Contains(t, u.must(nil, "token list"), "2126-03-02T09:00:00Z")
	for _, settings := range []string{`{"retention.bytes":"-500"}`, `{"cleanup.policy":""}`, `{"cleanup.policy":" "}`} {
		for _, request := range []string{`POST /v1/topics|{"name":"refused",`, `PATCH /v1/topics/t|{`} {
			_, err := u.run(nil, request+`"settings":`+settings+"}")
			assert.ErrorContains(t, err, "must be", settings)
		}
	}
	u.must(nil, `PUT /config/s|{"compatibilityLevel":"FULL"}`)
	for _, body := range []string{`{"compatability":"NONE"}`, `{"compatibility":"NONE","compatibilityLevel":"FULL"}`} {
		_, err := u.run(nil, "PUT /config/s|"+body)
		assert.ErrorContains(t, err, "42203", body)
	}
	assert.Equal(t, `{"compatibilityLevel":"FULL"}`, u.must(nil, "GET /config/s"))
}

func TestSavedTexts(t *testing.T) {
	t.Parallel()
	u := newTypist(t)
	u.must([]byte("first password"), "user add|clerk")
	for format := range spelling.Saved("") {
		saved := func(text string) []byte { return spelling.Saved(text)[format] }
		file := func(text string) string { return saveFile(t, saved(text)) }
		u.must(saved(format+"\n"), "topic create|--stdin")
		u.must(nil, "schema register|"+format+"|"+file("{\"type\":\n\"string\",\"doc\":\"Größe\"}\n"))
		u.must(saved("17,lamp\n18,Größe\n"), "produce|"+format+"|-K,")
		u.must(saved(`{"key":"19","value":"json"}`+"\n"), "produce|"+format+"|--json")
		u.must(saved(`{"records":[{"key":"20","value":"über"}]}`+"\n"), "POST /v1/topics/"+format+"/records")
		u.must(nil, "produce|"+format+"|-k21|--value-subject="+format+"|--file="+file(`"avro"`+"\n"))
		assert.Equal(t, "17=lamp;18=Größe;19=json;20=über;21=\"avro\";", u.must(nil, "consume|"+format+"|-f%k=%v;"), format)
		assert.Contains(t, u.must(nil, "group reset|g|--create|--dry-run|--to-file="+file(format+",0,03\n")), " 3\n")

		u.must(nil, "produce|"+format+"|-kraw|--file="+file("bytes\n"))
		assert.Equal(t, string(saved("bytes\n")), u.must(nil, "get|"+format+"|raw|-f%v"), format)

		u.must(saved("Größe "+format+"\n"), "user password|clerk")
		for _, password := range []string{file("Größe " + format + "\n"), saveFile(t, []byte("Größe "+format))} {
			u.must(nil, "topic list|--user=clerk|--password-file="+password)
		}
	}
	_, err := u.run([]byte("Gr\xf6\xdfe 12345\n"), "user password|clerk")
	assert.ErrorContains(t, err, "not UTF-8")
	for line, valid := range map[string]bool{`"clean";"0";"3"`: true, "clean, 0, 3": true, "clean 0,3": false} {
		_, err = u.run([]byte(line), "group reset|g|--create|--dry-run|--to-file=-")
		assert.Equal(t, valid, err == nil, "%s: %v", line, err)
	}
	latin := saveFile(t, []byte("syntax = \"proto3\";\n// Gr\xf6\xdfe\nmessage M {}\n"))
	_, err = u.run(nil, "schema register|s|--type=PROTOBUF|"+latin)
	assert.ErrorContains(t, err, latin+": line 2 is not UTF-8")
	assert.ErrorContains(t, err, "Windows-1252")

	// An earlier version has stored the mark with the password. The hint's copy of the file still has it.
	u.must([]byte("\ufeff\ufeffold password"), "user password|clerk")
	_, err = u.run(nil, "topic list|--user=clerk|--password-file="+saveFile(t, []byte("\ufeffold password")))
	assert.ErrorContains(t, err, "a copy that has an empty first line")
	u.must(nil, "topic list|--user=clerk|--password-file="+saveFile(t, []byte("\n\ufeffold password")))
}

func TestOutputParsesBack(t *testing.T) {
	t.Parallel()
	u := newTypist(t)
	rng := rand.New(rand.NewPCG(121, 1))
	for i := range 10 {
		from, to := fmt.Sprint("from", i), fmt.Sprint("to", i)
		settings := fmt.Sprintf("retention.bytes=%d|segment.ms=%d", rng.Int64N(1000)<<rng.IntN(50), 1+rng.Int64()>>rng.IntN(63))
		_, printed, _ := strings.Cut(u.must(nil, "topic create|"+from+"|"+settings), ": ")
		u.must(nil, "topic create|"+to+"|"+strings.Join(strings.Fields(printed), "|"))

		var records bytes.Buffer
		for range 50 {
			pieces := []string{"", "\r", "\n", "\ufeff", "\xff\xfe", "a", " ", "ö", "\x00"}
			random := func() []byte { return []byte(pieces[rng.IntN(len(pieces))] + pieces[rng.IntN(len(pieces))]) }
			record := map[string]any{"key_base64": random(), "value_base64": random(), "timestamp": rng.Int64N(1 << 40)}
			require.NoError(t, json.NewEncoder(&records).Encode(record))
		}
		u.must(records.Bytes(), "produce|--json|"+from)
		u.must([]byte(u.must(nil, "consume|--json|"+from)), "produce|--json|"+to)
		for _, show := range []string{"consume|--json|", "topic describe|--json|"} {
			var want, got []any
			for name, members := range map[string]*[]any{from: &want, to: &got} {
				for line := range strings.Lines(u.must(nil, show+name)) {
					var object map[string]any
					require.NoError(t, json.Unmarshal([]byte(strings.ReplaceAll(line, `"`+name+`"`, `""`)), &object))
					if object["settings"] != nil {
						*members = append(*members, object["settings"])
					} else {
						*members = append(*members, object)
					}
				}
			}
			require.NotEmpty(t, want)
			require.Equal(t, want, got)
		}
	}
}

func TestRestoreRefusesPointBeyondTheEnd(t *testing.T) {
	t.Parallel()
	sh, s := newShell(t), startServer(t, t.TempDir())
	sh.run(0, "seq 3 | zue-client produce default -b "+s.Address()+"; zue-client backup backups -b "+s.Address())
	s.Stop()
	for _, source := range []string{"backups", s.Dir} {
		restore := "zue-server restore " + source + " new --until "
		assert.Contains(t, sh.run(1, restore+"1799392434515"),
			"the log ends earlier, before global offset 3; if this is a time in milliseconds, write --until 2027-01-08T07:13:54.515Z")
		assert.Contains(t, sh.run(1, restore+"1799392434"), "if this is a time in seconds, write --until 2027-01-08T07:13:54.000Z")
		assert.Contains(t, sh.run(1, restore+"4"), "leave out --until")
		assert.Contains(t, sh.run(2, restore+time.Now().Add(time.Hour).Format(time.RFC3339)), "is in the future")
		assert.Contains(t, sh.run(2, "TZ=JST-9 "+restore+"2026-03-02"), "the time zone is unknown")
		assert.NoDirExists(t, filepath.Join(sh.dir, "new"))
		assert.Contains(t, sh.run(0, restore+"3; rm -r new"), "all records before global offset 3,")
	}
}
