// Driver is a command-line wrapper around sarama and confluent-kafka-go, with which the compatibility tests run these
// libraries against Zue. ../driver_test.go describes its commands. The tests build it twice, with new and with old
// versions of the libraries, so it uses only the APIs that both have.
//
//	driver sarama|confluent SERVERS COMMAND ARGUMENTS...
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"iter"
	"log"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// heartbeat is the interval at which a consumer group member sends heartbeats and commits its offsets.
const heartbeat = 200 * time.Millisecond

// client adapts a Kafka client library to the driver. It has a method for each of the driver's commands.
type client interface {
	version() string
	create() error
	produce(codec string, records iter.Seq[record]) error
	consume(n int) error
	member(ctx context.Context, session time.Duration, isolation string) error
	authenticate(mechanism, user, password, caFile string) error
}

// target holds the bootstrap servers and the topic of a command. The topic's name also serves as the group id.
type target struct {
	servers []string
	topic   string
}

// record is a Kafka record as the driver exchanges it with the tests, in JSON. Millis is its Unix timestamp.
type record struct {
	Key, Value []byte
	Headers    []header
	Millis     int64
}

type header struct {
	Key   string
	Value []byte
}

func main() {
	if len(os.Args) < 4 {
		log.Fatal("usage: driver sarama|confluent SERVERS COMMAND ARGUMENTS...")
	}
	to, args := target{servers: strings.Split(os.Args[2], ",")}, os.Args[4:]
	if len(args) > 0 {
		to.topic, args = args[0], args[1:]
	}
	var c client = saramaClient(to)
	if os.Args[1] == "confluent" {
		c = confluent(to)
	}
	if err := run(c, os.Args[3], args); err != nil {
		log.Fatal(err)
	}
}

// run executes one command of the test driver with the Kafka client library c. args are the arguments after the topic.
func run(c client, command string, args []string) error {
	switch command {
	case "version":
		fmt.Println(c.version())
		return nil
	case "create":
		return c.create()
	case "produce":
		return c.produce(args[0], readRecords)
	case "consume":
		return c.consume(number(args[0]))
	case "member":
		ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
		defer stop()
		return c.member(ctx, time.Duration(number(args[0]))*time.Millisecond, args[1])
	case "authenticate":
		return c.authenticate(args[0], args[1], args[2], args[3])
	}
	return fmt.Errorf("unknown command %q", command)
}

// number parses an integer argument, and exits if it is invalid.
func number(arg string) int {
	n, err := strconv.Atoi(arg)
	if err != nil {
		log.Fatal(err)
	}
	return n
}

// readRecords yields the JSON records on standard input.
func readRecords(yield func(record) bool) {
	for in := json.NewDecoder(os.Stdin); in.More(); {
		var r record
		if err := in.Decode(&r); err != nil {
			log.Fatal(err)
		}
		if !yield(r) {
			return
		}
	}
}

func (r record) print() error { return json.NewEncoder(os.Stdout).Encode(r) }
