// Command raft-peer is one node of a cluster that uses hashicorp/raft with raft-wal, tuned for throughput.
//
//	raft-peer NUMBER DIRECTORY ADDRESS,ADDRESS,...
//
// The state machine is a map. The node prints "leader" or "follower" when it knows who leads. After that, each line on
// standard input is a number of callers and a number of calls, and the reply is a line of JSON.
package main

import (
	"bufio"
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"
	wal "github.com/hashicorp/raft-wal"
)

type table struct{ values map[string][]byte }

func (t *table) Apply(entry *raft.Log) any {
	parts := bytes.SplitN(entry.Data, []byte(" "), 3)
	t.values[string(parts[1])] = parts[2]
	return "OK"
}

// ApplyBatch makes the table a raft.BatchingFSM, which gets all entries that are committed together.
func (t *table) ApplyBatch(entries []*raft.Log) []any {
	results := make([]any, len(entries))
	for index, entry := range entries {
		if entry.Type == raft.LogCommand {
			results[index] = t.Apply(entry)
		}
	}
	return results
}

func (t *table) Snapshot() (raft.FSMSnapshot, error) { return nil, fmt.Errorf("this benchmark takes no snapshots") }
func (t *table) Restore(io.ReadCloser) error         { return fmt.Errorf("this benchmark restores no snapshots") }

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	number, err := strconv.Atoi(os.Args[1])
	check(err)
	directory, addresses := os.Args[2], strings.Split(os.Args[3], ",")
	check(os.MkdirAll(filepath.Join(directory, "log"), 0o755))

	config := raft.DefaultConfig()
	config.LocalID = raft.ServerID(os.Args[1])
	config.LogLevel = "ERROR"
	config.MaxAppendEntries = 256
	config.BatchApplyCh = true
	store, err := wal.Open(filepath.Join(directory, "log"))
	check(err)
	cache, err := raft.NewLogCache(4096, store)
	check(err)
	transport, err := raft.NewTCPTransport(addresses[number-1], nil, len(addresses), 10*time.Second, os.Stderr)
	check(err)
	node, err := raft.NewRaft(config, &table{map[string][]byte{}}, cache, store, raft.NewDiscardSnapshotStore(), transport)
	check(err)
	if number == 1 {
		var servers []raft.Server
		for index, address := range addresses {
			id := raft.ServerID(strconv.Itoa(index + 1))
			servers = append(servers, raft.Server{ID: id, Address: raft.ServerAddress(address)})
		}
		check(node.BootstrapCluster(raft.Configuration{Servers: servers}).Error())
	}
	for leader := raft.ServerAddress(""); leader == ""; leader, _ = node.LeaderWithID() {
		time.Sleep(10 * time.Millisecond)
	}
	if node.State() == raft.Leader {
		fmt.Println("leader")
	} else {
		fmt.Println("follower")
	}

	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var callers, calls int
		_, err := fmt.Sscan(lines.Text(), &callers, &calls)
		check(err)
		check(json.NewEncoder(os.Stdout).Encode(measure(node, callers, calls)))
	}
}

// measure makes the calls. Each caller waits for its result before its next call. Times are in seconds.
func measure(node *raft.Raft, callers, calls int) map[string]float64 {
	latencies := make([][]float64, callers)
	value := strings.Repeat("v", 92)
	var running sync.WaitGroup
	start := time.Now()
	for caller := range callers {
		running.Go(func() {
			for number := range calls / callers {
				began := time.Now()
				check(node.Apply(fmt.Appendf(nil, "SET key%d %s", number%1000, value), 0).Error())
				latencies[caller] = append(latencies[caller], time.Since(began).Seconds())
			}
		})
	}
	running.Wait()
	took, all := time.Since(start).Seconds(), slices.Concat(latencies...)
	slices.Sort(all)
	return map[string]float64{
		"in_flight": float64(callers),
		"rate":      float64(len(all)) / took,
		"p50":       all[len(all)/2],
		"p99":       all[len(all)*99/100],
	}
}
