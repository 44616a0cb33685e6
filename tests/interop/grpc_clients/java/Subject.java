/** What the driver does for one group of tests. The process ends when `run` does. */
interface Subject {
    void run(String[] arguments) throws Exception;
}
