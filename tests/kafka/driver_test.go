package kafka

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// driver is the command line of a program that uses a client. Records are lines of JSON. These arguments follow:
//
//	SERVERS version
//	SERVERS create TOPIC
//	SERVERS produce TOPIC CODEC
//	SERVERS consume TOPIC NUMBER
//	SERVERS member TOPIC SESSION_MS ISOLATION_LEVEL
//	SERVERS authenticate TOPIC MECHANISM USER PASSWORD CA_FILE
//	SERVERS transform GROUP TRANSACTIONAL_ID (only for TestPipeline)
type driver []string

// buildDrivers builds the program in the directory driver with the new clients, and again with the imports of the old
// ones.
func buildDrivers() error {
	old := strings.NewReplacer("IBM/sarama", "Shopify/sarama", "confluent-kafka-go/v2", "confluent-kafka-go")
	const dir = "installed/_old" // Go's patterns skip a name with an underscore
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	for _, name := range []string{"main.go", "sarama.go", "confluent.go"} {
		source, err := os.ReadFile(filepath.Join("driver", name))
		if err != nil {
			return err
		}
		if err := os.WriteFile(filepath.Join(dir, name), []byte(old.Replace(string(source))), 0o644); err != nil {
			return err
		}
	}
	for program, source := range map[string]string{"installed/new": "./driver", "installed/old": "./" + dir} {
		if out, err := exec.Command("go", "build", "-buildvcs=false", "-o", program, source).CombinedOutput(); err != nil {
			return fmt.Errorf("go build %s: %w\n%s", source, err, out)
		}
	}
	return nil
}

// kafkaPython returns the client of a version that install.sh installs.
func kafkaPython(name, version string) tested {
	dir := "installed/kafka-python-" + version
	return tested{
		name: name, client: driver{"python3", "driver/kafka_python.py", dir}, codecs: allCodecs, idempotent: version >= "2.2",
		terse: version != "2.3.3", long: version == "2.3.3", needs: []string{"test", "-d", dir}, uncommitted: version < "2.2",
	}
}

// TestPythonListsTopics runs the part of kafka-python 2.3 that needs authorized operations, also without -long.
func TestPythonListsTopics(t *testing.T) {
	t.Parallel()
	d := kafkaPython("kafka-python-2.3", "2.3.3")
	d.long = false
	d.skipIfMissing(t)
	c := newCluster(t)
	require.NoError(t, d.client.createTopic(oneCall(t), c.servers, "listed"))
}

// command returns a process of the driver, and its output.
func (d driver) command(ctx context.Context, servers []string, args ...string) (*exec.Cmd, *harness.Output) {
	cmd, out := exec.CommandContext(ctx, d[0], slices.Concat(d[1:], []string{strings.Join(servers, ",")}, args)...), &harness.Output{}
	cmd.Stdout, cmd.Stderr = out, out
	return cmd, out
}

func (d driver) version(t *testing.T) string {
	cmd, _ := d.command(t.Context(), nil, "version")
	cmd.Stdout, cmd.Stderr = nil, nil
	return printedVersion(t, cmd, `.+`)
}

func (d driver) createTopic(ctx context.Context, servers []string, topic string) error {
	return runWithOutput(d.command(ctx, servers, "create", topic))
}

func (d driver) produceAs(ctx context.Context, l *authConfig, topic string) error {
	return runWithOutput(d.command(ctx, []string{l.server}, "authenticate", topic, l.mechanism, l.user, l.password, l.caFile))
}

func (d driver) member(m membership) *exec.Cmd {
	cmd, _ := d.command(context.Background(), m.servers, "member", m.name,
		fmt.Sprint(m.session.Milliseconds()), m.isolation)
	return cmd
}

func (d driver) produce(ctx context.Context, servers []string, topic, codec string, records <-chan record) error {
	cmd, out := d.command(ctx, servers, "produce", topic, codec)
	in, err := cmd.StdinPipe()
	if err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	for lines := json.NewEncoder(in); err == nil; {
		r, ok := <-records
		if !ok {
			break
		}
		err = lines.Encode(r)
	}
	err = errors.Join(err, in.Close())
	if err := errors.Join(err, cmd.Wait()); err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}
	return nil
}

func (d driver) consume(ctx context.Context, servers []string, topic string, n int) (records []record, err error) {
	cmd, errs := d.command(ctx, servers, "consume", topic, strconv.Itoa(n))
	cmd.Stdout = nil
	out, err := cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	for lines := json.NewDecoder(out); len(records) < n && err == nil; {
		var r record
		if err = lines.Decode(&r); err == nil {
			records = append(records, r)
		}
	}
	if err := errors.Join(err, cmd.Wait()); err != nil {
		return records, fmt.Errorf("%w: %s", err, errs)
	}
	return records, nil
}
