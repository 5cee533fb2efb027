package kafka

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/confluentinc/confluent-kafka-go/v2/schemaregistry/rest"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/sr"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/tests/harness"
)

// schemaClient is a client of the schema registry with its serializers, and a producer. It caches nothing between two
// calls, so that each call reaches the registry.
type schemaClient interface {
	// register adds the call's Schema to its Subject.
	register(context.Context, schemaCall) (id int, err error)
	// write serializes the call's Value, and produces it to its Topic with its Key.
	write(context.Context, schemaCall) error
	// read deserializes the call's Data, which is the value of its Key in its Topic, and converts the result to JSON.
	read(context.Context, schemaCall) (string, error)
}

// schemaCall is the argument of the methods of [schemaClient].
type schemaCall struct {
	URLs                []string
	Password            string
	Topic, Subject, Key string
	Mode                serializerMode
	Schema              sr.Schema
	Descriptors         []byte // a FileDescriptorSet, which stands in for the code that protoc generates
	Message             string // the full name of the value's type
	Value               string // in JSON
	Data                []byte
}

// serializerMode says how a serializer finds the id of its schema.
type serializerMode string

const (
	autoRegister serializerMode = "auto"   // auto.register.schemas=true
	lookUp       serializerMode = "lookup" // auto.register.schemas=false
	useLatest    serializerMode = "latest" // auto.register.schemas=false and use.latest.version=true
)

const (
	kafkajsRegistry   = "kafkajs"
	pythonSerializers = "installed/confluent-serializers-2.16.2"
	confluentPackage  = "@confluentinc/schemaregistry"
	kafkajsPackage    = "@kafkajs/confluent-schema-registry"
)

// schemaClients start the clients, which run until the test ends. All users have the same password as [root].
var schemaClients = map[string]func(c *cluster, user string) schemaClient{
	"confluent-python": schemaDriverOf(pythonSerializers, "python3", "driver/schemas.py", pythonSerializers),
	"confluent-node":   schemaDriverOf("node_modules/"+confluentPackage, "node", "driver/schemas.js", "confluent"),
	kafkajsRegistry:    schemaDriverOf("node_modules/"+kafkajsPackage, "node", "driver/schemas.js", "kafkajs"),
	"confluent-go":     newConfluentSerde,
	"franz-go":         newFranzSerde,
	"zue-client":       func(c *cluster, user string) schemaClient { return zueClient{c, user} },
}

func init() {
	npm := func(name string) func(*testing.T) string {
		return func(t *testing.T) string {
			requireInstalled(t, "node_modules/"+name)
			script := "require('./node_modules/" + name + "/package.json').version"
			return printedVersion(t, exec.Command("node", "-p", script), `.+`)
		}
	}
	module := func(path string) func(*testing.T) string {
		return func(t *testing.T) string { return moduleVersion(t, path) }
	}
	python := func(*testing.T) string { return pythonSerializers[strings.LastIndex(pythonSerializers, "-")+1:] }
	const checks = "the schema registry with Avro, JSON Schema and Protobuf"
	programs = append(programs,
		program{confluentPackage, checks, npm(confluentPackage)},
		program{kafkajsPackage, checks + "; no other client can read its Protobuf records", npm(kafkajsPackage)},
		program{"confluent-kafka-go's serializers", checks, module("github.com/confluentinc/confluent-kafka-go/v2")},
		program{"confluent-kafka-python's serializers", checks, python},
		program{"franz-go's pkg/sr", checks, module("github.com/twmb/franz-go/pkg/sr")},
	)
}

func requireInstalled(t *testing.T, path string) {
	if _, err := os.Stat(path); err != nil {
		harness.Missing(t, "%s is not installed: run install.sh", path)
	}
}

// driverError is an error of a client in another process.
type driverError struct {
	Message string
	Status  int // of the registry's response, if there was one
}

func (e *driverError) Error() string { return e.Message }

// statusOf returns the HTTP status that has caused a client's error, or 0.
func statusOf(err error) int {
	if e, ok := errors.AsType[*driverError](err); ok {
		return e.Status
	}
	if e, ok := errors.AsType[*sr.ResponseError](err); ok {
		return e.StatusCode
	}
	if e, ok := errors.AsType[*rest.Error](err); ok {
		if e.Code >= 1000 { // an error code such as 40401 begins with the status
			return e.Code / 100
		}
		return e.Code
	}
	return 0
}

// schemaDriver is a [schemaClient] in another process, whose last arguments are SERVERS USER PASSWORD. For each line
// {"Method": ..., "Call": ...} of its input, it prints a line {"Result": ...} or {"Error": ...}.
type schemaDriver struct {
	in     *json.Encoder
	out    *json.Decoder
	stderr *harness.Output
	kill   func()
}

func schemaDriverOf(needs string, command ...string) func(*cluster, string) schemaClient {
	return func(c *cluster, user string) schemaClient {
		requireInstalled(c.t, needs)
		ctx, kill := context.WithCancel(c.t.Context())
		cmd, stderr := driver(command).command(ctx, c.servers, user, root.Pass)
		cmd.Stdout = nil
		in, err := cmd.StdinPipe()
		require.NoError(c.t, err)
		out, err := cmd.StdoutPipe()
		require.NoError(c.t, err)
		require.NoError(c.t, cmd.Start())
		c.t.Cleanup(func() { _ = cmd.Wait() }) // the end of the test has killed it
		return &schemaDriver{json.NewEncoder(in), json.NewDecoder(out), stderr, kill}
	}
}

func (d *schemaDriver) call(ctx context.Context, method string, call schemaCall, result any) error {
	stop := context.AfterFunc(ctx, d.kill)
	defer stop()
	if err := d.in.Encode(map[string]any{"Method": method, "Call": call}); err != nil {
		return fmt.Errorf("%w: %s", err, d.stderr)
	}
	response := struct {
		Result any
		Error  *driverError
	}{Result: result}
	if err := d.out.Decode(&response); err != nil {
		return fmt.Errorf("%w: %s", err, d.stderr)
	}
	if response.Error != nil {
		return response.Error
	}
	return nil
}

func (d *schemaDriver) register(ctx context.Context, call schemaCall) (id int, err error) {
	err = d.call(ctx, "register", call, &id)
	return id, err
}

func (d *schemaDriver) write(ctx context.Context, call schemaCall) error {
	return d.call(ctx, "write", call, nil)
}

func (d *schemaDriver) read(ctx context.Context, call schemaCall) (string, error) {
	var value json.RawMessage
	err := d.call(ctx, "read", call, &value)
	return string(value), err
}

// zueClient is the program zue-client as a [schemaClient].
type zueClient struct {
	*cluster
	user string
}

// run runs a command, and returns its output. The program does not use HTTP, so the status of an error is derived from
// its message. It waits for a new leader by itself, so its errors are final unless a response was lost.
func (z zueClient) run(password, stdin string, args ...string) ([]byte, error) {
	const exitMaybeApplied = 3
	args = append(args, "--nodes", strings.Join(z.servers, ","), "--user", z.user,
		"--password-file", writeFile(z.t, password), "--timeout", harness.Timeout.String())
	r := harness.RunClient(z.t, strings.NewReader(stdin), args...)
	switch {
	case r.Code == 0:
		return []byte(r.Stdout), nil
	case r.Code == exitMaybeApplied:
		return nil, errors.New(r.Stderr)
	case strings.Contains(r.Stderr, "wrong user name or password"):
		return nil, &driverError{r.Stderr, http.StatusUnauthorized}
	case strings.Contains(r.Stderr, "compatible"):
		return nil, &driverError{r.Stderr, http.StatusConflict}
	}
	return nil, &driverError{r.Stderr, http.StatusBadRequest}
}

func (z zueClient) registerVersion(call schemaCall) (schema api.Schema, err error) {
	args := []string{"schema", "register", call.Subject, "-", "--json", "--type", call.Schema.Type.String()}
	for _, r := range call.Schema.References {
		args = append(args, "--reference", fmt.Sprintf("%s=%s:%d", r.Name, r.Subject, r.Version))
	}
	out, err := z.run(call.Password, call.Schema.Schema, args...)
	if err != nil {
		return schema, err
	}
	err = json.Unmarshal(out, &api.Registered{Schema: &schema})
	return schema, err
}

func (z zueClient) register(_ context.Context, call schemaCall) (int, error) {
	schema, err := z.registerVersion(call)
	return int(schema.ID), err
}

func (z zueClient) write(_ context.Context, call schemaCall) error {
	args := []string{"produce", call.Topic, "--key", call.Key, "--value-subject", call.Subject}
	if call.Mode != useLatest {
		schema, err := z.registerVersion(call)
		if err != nil {
			return err
		}
		args = append(args, "--value-version", fmt.Sprint(schema.Version))
	}
	if call.Schema.Type == sr.TypeProtobuf {
		args = append(args, "--value-message", call.Message)
	}
	_, err := z.run(call.Password, call.Value, args...)
	return err
}

func (z zueClient) read(_ context.Context, call schemaCall) (string, error) {
	out, err := z.run(call.Password, "", "consume", call.Topic, "--key", call.Key, "--count", "1")
	return string(out), err
}
