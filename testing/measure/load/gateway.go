package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"time"
)

// Reads the keys of `SMALL` in workloads.rs through the JSON gateway. Each client has a connection with HTTP/1.1.
func getJSON() {
	end := time.Now().Add(*duration)
	measure(clients, func(nth int, done *tally) {
		client := http.Client{Transport: &http.Transport{}}
		url := endpoint(nth) + "/v3/kv/range"
		for began := time.Now(); began.Before(end); began = time.Now() {
			request, err := json.Marshal(map[string][]byte{"key": fmt.Appendf(nil, "small/%026d", rand.IntN(10_000))})
			check(err)
			response, err := client.Post(url, "application/json", bytes.NewReader(request))
			check(err)
			body, err := io.ReadAll(response.Body)
			check(err)
			check(response.Body.Close())
			require(bytes.Contains(body, []byte(`"value"`)), string(body))
			done.record(began, 1)
		}
	})
}
