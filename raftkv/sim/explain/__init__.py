"""Short simulations that teach the consensus protocols, with sequence diagrams of Raft, Paxos and Zab."""
