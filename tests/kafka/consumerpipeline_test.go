package kafka

import (
	"os"
	"testing"
)

// TestConsumerTransactions checks that the output of a pipeline has each input exactly once, while a worker joins each
// group, a worker of each group dies, and the leader dies.
func TestConsumerTransactions(t *testing.T) {
	t.Parallel()
	clientNamed("java").skipIfMissing(t)
	p, drivers := newPipeline(newCluster(t)), consumerWorkers()
	for name, d := range drivers {
		p.groups = append(p.groups, name)
		p.setSession(name, shortSession)
		p.startWorker(name, name+"-a", d)
	}
	stop, live := p.feed(), p.newAudit()
	progress := func(workers int) {
		for name := range drivers {
			p.awaitStable(name, workers)
		}
		live.await(live.slowest() + 20)
	}
	progress(1)
	var stopWorkers []func()
	for name, d := range drivers {
		stopWorkers = append(stopWorkers, p.startWorker(name, name+"-b", d))
	}
	progress(2)
	for _, kill := range stopWorkers {
		kill()
	}
	p.killLeader()()
	progress(1)
	stop()
	p.awaitCommits()
	live.await(p.sent)
	p.checkOutputs()
}

// consumerWorkers returns the driver for each group of a pipeline that has the consumer protocol.
func consumerWorkers() map[string]driver {
	worker, java := driver{os.Args[0], "worker"}, clientNamed("java").client.(javaClient).driver
	return map[string]driver{"franz-go-consumer": worker, "librdkafka-consumer": worker, "java-consumer": java}
}
