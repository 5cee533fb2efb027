// Command gobench does the same work in Go as bench.c does in C. bench.c runs it:
//
//	gobench <case> <records> <directory>
//
// It prints the nanoseconds of CPU time per record.
package main

import (
	"fmt"
	"os"
	"strconv"
	"syscall"
	"time"

	"github.com/zue-log/zue/storage"
)

// The size of each record's value, and the number of records in a batch.
const (
	valueBytes = 100
	batch      = 100
)

// value is the value of every record that the benchmark appends.
var value = make([]byte, valueBytes)

// cases maps the names of the benchmarks in bench.c to their Go equivalents. Each function returns the process's CPU
// time at the end of its setup, so that the caller can exclude the setup from the measurement.
var cases = map[string]func(log *storage.Log, records int) (time.Duration, error){
	"append":      appendOne,
	"append-100":  appendBatches,
	"read":        readEach,
	"iterate":     iterate,
	"iterate-100": iterate,
}

func main() {
	if len(os.Args) != 4 || cases[os.Args[1]] == nil {
		fmt.Fprintln(os.Stderr, "usage: gobench <case> <records> <directory>")
		os.Exit(2)
	}
	records, err := strconv.Atoi(os.Args[2])
	if err == nil {
		err = measure(cases[os.Args[1]], records, os.Args[3])
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "gobench:", err)
		os.Exit(1)
	}
}

// measure runs one benchmark case on a log in dir, and prints the nanoseconds of CPU time per record.
func measure(run func(*storage.Log, int) (time.Duration, error), records int, dir string) error {
	log, err := storage.Open(dir, storage.Options{Sync: storage.SyncNever()})
	if err != nil {
		return err
	}
	begin, err := run(log, records)
	took := cpuTime() - begin
	if err != nil {
		return err
	}
	fmt.Println(float64(took.Nanoseconds()) / float64(records))
	return log.Close()
}

// cpuTime returns the CPU time of the process.
func cpuTime() time.Duration {
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		panic(err) // cannot happen
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// appendOne appends records one at a time, and returns the CPU time at which it began.
func appendOne(log *storage.Log, records int) (time.Duration, error) {
	begin := cpuTime()
	for range records {
		if _, err := log.Append(storage.Record{Value: value}); err != nil {
			return begin, err
		}
	}
	return begin, nil
}

// appendBatches appends records in batches of 100, and returns the CPU time at which it began.
func appendBatches(log *storage.Log, records int) (time.Duration, error) {
	list := make([]storage.Record, batch)
	for i := range list {
		list[i].Value = value
	}
	begin := cpuTime()
	for range records / batch {
		if _, err := log.Append(list...); err != nil {
			return begin, err
		}
	}
	return begin, nil
}

// readEach fills the log and reads its records in scattered order. It returns the CPU time at which reading began.
func readEach(log *storage.Log, records int) (time.Duration, error) {
	if _, err := appendBatches(log, records); err != nil {
		return 0, err
	}
	buffer := make([]byte, 2*valueBytes)
	begin := cpuTime()
	n := 0
	for range records {
		n = (n + 7919) % records // a prime stride scatters the reads
		if _, _, err := log.ReadInto(uint64(n), buffer[:0]); err != nil {
			return begin, err
		}
	}
	return begin, nil
}

// iterate fills the log and iterates over it, copying each record as the C interface does. It returns the CPU time at
// which the iteration began.
func iterate(log *storage.Log, records int) (time.Duration, error) {
	if _, err := appendBatches(log, records); err != nil {
		return 0, err
	}
	buffer := make([]byte, batch*valueBytes)
	begin := cpuTime()
	it, err := log.Iterate(0)
	if err != nil {
		return begin, err
	}
	defer it.Close()
	for n := 0; it.Next(); n++ {
		copy(buffer[n%batch*valueBytes:], it.Record().Value)
	}
	return begin, it.Err()
}
