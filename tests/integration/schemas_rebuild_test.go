package integration

import (
	"errors"
	"io"
	"net/http"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// appendWithSchema registers an Avro schema for the default topic, appends a value with it, and returns its id.
func (s *server) appendWithSchema(schema, value string, registerFlags ...string) int {
	s.t.Helper()
	run := func(input, command string, args ...string) string {
		r := harness.RunClient(s.t, strings.NewReader(input), harness.ClientArgs(command, s.Address(), args...)...)
		require.Zero(s.t, r.Code, r.Stderr)
		return strings.TrimSpace(r.Stdout)
	}
	registered := run(schema, "schema register", append(registerFlags, "default-value", "-")...)
	_, text, _ := strings.Cut(registered, "with id ")
	id, err := strconv.Atoi(text)
	require.NoError(s.t, err)
	run(value, "produce", "default", "--value-subject", "default-value")
	return id
}

// The survivor has missed a registration, whose id running clients still cache.
func TestRecoverKeepsSchemasAndSkipsIDs(t *testing.T) {
	t.Parallel()
	nodes := grow(t, t.TempDir())
	survivor := nodes[2]
	require.Equal(t, 1, nodes[0].appendWithSchema(`"int"`, "17"))
	nodes[0].requireSame("0 to 2\n$") // the schema, its version, and the value
	survivor.Stop()
	require.Equal(t, 2, nodes[0].appendWithSchema(`"long"`, "18"))
	nodes[0].Kill()
	nodes[1].Kill()

	runServer(t, "recover", survivor.Dir, "--yes")
	s := startServer(t, survivor.Dir)
	require.Greater(t, s.appendWithSchema(`"double"`, "1.5"), 2_000_000)
	require.Equal(t, "17\n1.5\n", s.client("consume", "default"))
}

// Recovery must not take the damaged registration for a torn write, and give its id to the next schema.
func TestLastRegistrationIsNotCutOff(t *testing.T) {
	t.Parallel()
	s := startServer(t, t.TempDir())
	s.appendWithSchema(`"int"`, "17")
	response, err := http.Post("http://"+s.Address()+"/subjects/other/versions", "application/json",
		strings.NewReader(`{"schema":"\"string\""}`))
	require.NoError(t, err)
	s.Kill()
	require.NoError(t, response.Body.Close())
	require.Equal(t, http.StatusOK, response.StatusCode)
	damage(t, s.Dir, "schema/2")

	runServer(t, "salvage", s.Dir, "--yes", "--accept-loss", "schemas")
	s = startServer(t, s.Dir)
	require.Greater(t, s.appendWithSchema(`"double"`, "1.5"), 2_000_000)
}

func TestDoctorReportsDamagedRegistry(t *testing.T) {
	t.Parallel()
	s := startServer(t, t.TempDir(), "--segment-size", "16KiB")
	s.appendWithSchema(`"int"`, "17")
	for range 4 { // the server does not check a sealed segment when it starts
		s.append("-", strings.Repeat("x", 10_000))
	}
	s.Stop()
	damage(t, s.Dir, "schema/1")
	s = startServer(t, s.Dir)
	harness.Eventually(t, "doctor reports the damage", func() error {
		r := harness.RunClient(t, nil, harness.ClientArgs("doctor", s.Address())...)
		if !strings.Contains(r.Stdout, "salvage") {
			return errors.New(r.Stdout)
		}
		return nil
	})
}

// Wherever a restore ends, it has the schemas of its records, and does not give out the lost ids again.
func TestEachRestorePointHasItsSchemas(t *testing.T) {
	t.Parallel()
	original := startServer(t, t.TempDir())
	original.appendWithSchema(`"int"`, "17")
	original.appendWithSchema(`"long"`, "18")
	original.Stop()

	// A registration has two records, so the values have the global offsets 2 and 5.
	for until, want := range map[int]string{2: "", 3: "17\n", 4: "17\n", 5: "17\n", 6: "17\n18\n"} {
		dir := filepath.Join(t.TempDir(), "restored")
		runServer(t, "restore", original.Dir, dir, "--until", strconv.Itoa(until))
		s := startServer(t, dir)
		require.Greater(t, s.appendWithSchema(`"double"`, "1.5"), 2_000_000)
		require.Equal(t, want+"1.5\n", s.client("consume", "default"), "--until %d", until)
		s.Stop()
	}
}

// A running node serves schemas from memory. Once a salvage has lost one, the records that need it, even through a
// reference, are shown with the reason, and do not hold up their readers.
func TestDamagedSchema(t *testing.T) {
	t.Parallel()
	s := startServer(t, t.TempDir())
	s.appendWithSchema(`{"type":"enum","name":"E","symbols":["A"]}`, `"A"`)
	s.appendWithSchema(`["null","E"]`, "null", "--reference", "E=default-value:1")
	s.append("-", "plain")
	damage(t, s.Dir, "schema/1")
	require.Equal(t, "\"A\"\nnull\nplain\n", s.client("consume", "default"))
	s.Stop()

	runServer(t, "salvage", s.Dir, "--yes", "--accept-loss", "schemas")
	s = startServer(t, s.Dir)
	const want = `(?s)"value_decode_error":"invalid schema: reference .*"plain"`
	response, err := http.Get("http://" + s.Address() + "/v1/topics/default/records")
	require.NoError(t, err)
	defer response.Body.Close()
	page, err := io.ReadAll(response.Body)
	require.NoError(t, err)
	assert.Regexp(t, want, string(page))
	assert.Regexp(t, want, s.client("consume", "default", "--json"))
}
